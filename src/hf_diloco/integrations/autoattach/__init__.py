"""Runs an unmodified training script as a learner. Libraries are only patched once the script imports them."""
