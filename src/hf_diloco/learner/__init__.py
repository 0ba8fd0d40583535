"""The learner's side of a run."""
