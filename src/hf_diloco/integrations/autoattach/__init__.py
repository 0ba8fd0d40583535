"""Turns an unedited training script into a learner. Imports neither torch nor Transformers before the script does."""
