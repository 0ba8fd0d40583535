"""Validates the learners' updates, merges them and commits the result."""
