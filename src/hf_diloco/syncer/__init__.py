"""The syncer: holds the global parameters, merges and publishes fragments, and records the run."""
