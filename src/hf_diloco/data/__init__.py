"""Divides the training data among learners and reads it."""
