"""The syncer's state machine, which decides when a fragment is merged and which updates take part."""
