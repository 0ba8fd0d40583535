"""Inspects the script's dataloader and describes its data."""
