"""Syncer shards: the owners of fragments, and their connection to the coordinator."""
