"""The work of a run, and each learner's part of its batch and its schedule."""
