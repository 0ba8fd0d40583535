"""Compares what a simulated run has reported and saved with what has happened in it."""
