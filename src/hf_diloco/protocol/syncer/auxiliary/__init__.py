"""Decisions about the state that changes without gradients."""
