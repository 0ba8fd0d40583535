"""Checkpoints a run, and continues it after a restart, rollback, restore, branch or extension."""

from hf_diloco._deprecated import moved_attributes

__getattr__ = moved_attributes(__name__)
