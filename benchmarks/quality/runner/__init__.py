"""Trains the workloads alone and on fleets in virtual time, and stores and compares the results."""
