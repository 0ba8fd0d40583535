"""Syncer shards, which each own a subset of the fragments, and their connection to the coordinator."""
