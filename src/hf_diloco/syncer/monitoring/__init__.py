"""Reads the status of a run and presents it as a table, log lines or metrics."""
