"""Which learners are in a run, in which state, and whose work counts."""
