"""Fault injection for testing how a run survives failures."""
