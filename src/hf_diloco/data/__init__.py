"""Gives each learner different training examples, and keeps track of which ones are in the model.

A dataset is a sequence of *positions*, epoch after epoch. A position is *free* until the syncer *leases* it to a
learner, *read* once a step has used it, and *trained* once that step is merged in every fragment. If the learner fails
before that, the position is free again. Bad data is *skipped*. The syncer handles only ranges of positions.

Datasets differ only in how positions map to examples. Each kind has a position map on the syncer and a reader on the
learner:

- *Indexed*: a position is an index into the seeded order of a map-style dataset.
- *Sequential*: a position counts the examples of a stream that can only be read from its start.
- *Files*: each file has a fixed range of positions in each epoch, and those beyond its last example stay *empty*.

``sources`` finds out which kind a dataloader has, ``leases`` holds the state machines of the syncer (``ledger``) and
the learner (``cursor``), and ``readers`` loads the examples. ``partition`` gives each learner a fixed part of a
dataset, which is then leased like any other. ``syncer/data/`` and ``learner/data/`` connect all this to a run.
"""
