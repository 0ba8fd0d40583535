"""Checkpoints a run, and continues it after a restart, rollback, restore, branch or extension."""
