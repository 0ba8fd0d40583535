"""Divides a script's device batch among the learners, where its gradient accumulation is not enough.

``decision`` says whether a learner may do that, and tells the data readers how many examples to collate. It knows some
``models`` by their type, and otherwise lets ``probe`` measure the loss. ``weights`` gives each part of a batch the
weight that its examples or labels have in the whole, for which ``reduction`` finds out what a loss is averaged over.
Both see the script's loss through ``operations``.
"""
