"""Requests leases from the syncer and turns them into batches for the training loop."""
