"""Whether the learners of a run are damped and its merges whitened."""
