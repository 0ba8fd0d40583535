"""Tests that another learner never makes a job worse, by running random jobs with and without it.

`jobs.py` draws a job from a seed, `runs.py` runs it on the real syncer and learners in virtual time, and `checks.py`
compares the two results. Run `python tests/pairs 0:100` for a range of seeds.
"""
