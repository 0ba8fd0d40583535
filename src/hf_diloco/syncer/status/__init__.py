"""Measures a run's progress and health for the status."""
