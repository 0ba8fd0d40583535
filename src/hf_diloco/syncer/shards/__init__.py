"""Syncer shards, which each own a subset of the fragments, and their connection to the coordinator.

With N shards, fragment p belongs to shard p % N, which keeps its checkpoints, its journal and its outer optimizer
state. There cannot be more shards than fragments. Only the coordinator writes the event tape, and it keeps all
frozen parameters in memory.

The initial model passes through the coordinator's disk, so it must fit there, but need not fit in memory. Every
learner has a separate connection to each shard, with its own buffers and helper processes.
"""
