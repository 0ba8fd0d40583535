"""The syncer's copy of the global model in memory, which checkpoints and the journal save and restore."""
