"""The learner's state machine, which decides when a fragment is sent and when a merge is applied."""
