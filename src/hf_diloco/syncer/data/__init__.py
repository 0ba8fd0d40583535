"""Distributes the training data, and tracks what was trained, skipped or repeated."""

from hf_diloco._deprecated import moved_attributes

__getattr__ = moved_attributes(__name__)
