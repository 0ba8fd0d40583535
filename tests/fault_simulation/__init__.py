"""A deterministic simulation of whole runs, in which a seed decides the settings, the timing and the faults.

The real commands, syncer, shards, mirror, learners and data feeds run on one thread in virtual time. Only what lies
below them is simulated: threads and clocks (`scheduler`, `threads`), connections (`network`), the durability of files
(`disk`) and the object store (`store`). `seams` puts these in place.

`scenario` draws a run from a seed, `world` starts its processes, and `faults` disturbs them. Nothing is trained: each
step leaves a mark of its own in the parameters (`script`), so `checks` can read from the final model which steps it
contains, and compare that with what the run reports.
"""
