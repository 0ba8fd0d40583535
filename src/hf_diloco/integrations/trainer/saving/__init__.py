"""Trainer's directories, checkpoints and uploads."""
