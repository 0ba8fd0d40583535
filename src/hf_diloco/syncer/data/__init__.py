"""Distributes the training data, and tracks what was trained, skipped or repeated."""
