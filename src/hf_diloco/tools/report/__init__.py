"""Renders a run's event tape as an HTML report."""
