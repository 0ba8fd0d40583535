"""Writes the global model in the format of Transformers."""
