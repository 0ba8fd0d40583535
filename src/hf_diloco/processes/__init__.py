"""Starts, monitors and stops processes on one machine."""
