"""Loads the examples at leased positions."""

from hf_diloco._deprecated import moved_attributes

__getattr__ = moved_attributes(__name__)
