"""Requests leases from the syncer and turns them into batches for the training loop."""

from hf_diloco._deprecated import moved_attributes

__getattr__ = moved_attributes(__name__)
