"""The state machines that lease positions to learners. Like ``core``, they use no I/O, clock or thread."""
