"""Inspects the script's dataloader and describes its data."""

from hf_diloco._deprecated import moved_attributes

__getattr__ = moved_attributes(__name__)
