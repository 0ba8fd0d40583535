"""The syncer, which stores the global parameters, merges and publishes fragments, and logs the run's events."""
