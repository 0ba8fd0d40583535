"""Utilities for splitting the training data across learners and loading it."""
