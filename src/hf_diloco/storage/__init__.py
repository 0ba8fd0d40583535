"""On-disk storage for a run: checkpoints, journal, event tape and status."""
