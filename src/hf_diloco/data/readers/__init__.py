"""Loads the examples at leased positions."""
