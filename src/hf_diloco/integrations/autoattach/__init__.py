"""Runs an unmodified training script as a learner, without importing torch or Transformers before the script."""
