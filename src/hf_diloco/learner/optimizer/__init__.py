"""Adapts a script's inner optimizer to the run."""
