"""Learner implementation, which synchronizes the local model with the syncer during training."""
