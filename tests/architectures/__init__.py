"""Trains a tiny model of each type in Transformers on two learners, and reloads what the syncer has saved."""
