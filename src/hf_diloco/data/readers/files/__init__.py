"""Reads a stream file by file."""
