"""Helpers that the tests of several folders share, and the selection of tests for `make test` and CI."""
