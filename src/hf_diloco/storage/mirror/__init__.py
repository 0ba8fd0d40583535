"""Keeps a copy of a run in object storage, and restores a run from it."""
