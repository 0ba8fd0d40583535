"""Detects faulty learners and spikes of the loss."""
