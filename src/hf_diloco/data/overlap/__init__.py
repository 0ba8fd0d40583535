"""Measures whether learners train on the same examples, whatever loader they use.

Each learner hashes the examples that reach its model (``digests.py``), and reports the digests that are below a limit.
The choice depends only on the content, so an example that one learner reports is reported by every learner that trains
on it. The syncer counts the digests, and lowers the limit to keep the sample at a fixed size (``sample.py``). It then
estimates how many of the repeats are caused by the way the data is divided (``estimate.py``).

With two learners, a finding takes about 50 repeats. With dozens, an overlap between only two of them looks like
duplicates in the corpus and causes no warning, as do examples that a learner trains on again after losing its steps.
So does an overlap that is less than about twice the duplicates that the corpus has.

In `hf-diloco status --json`, `overlap` gives the shares of `num_sampled` examples that are `shared` between learners,
`repeated` for any reason and `unexplained`, and the `learner_ids` that overlap. `has_missed_examples` is true if they
were meant to divide one dataset.
"""
