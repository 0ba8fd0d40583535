"""Identifies the tensors of a pre-trained base model. Both the learners and the syncer use it."""
