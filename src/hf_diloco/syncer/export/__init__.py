"""Writes the global model in the format of Transformers."""

from hf_diloco._deprecated import moved_attributes

__getattr__ = moved_attributes(__name__)
