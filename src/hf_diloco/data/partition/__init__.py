"""Splits a dataset into fixed partitions, one for each learner."""
