"""Lets a loop count the steps that the other learners have trained, so that it takes all of its own.

A loop's count cannot be set, and a rate, an evaluation or a save may depend on it. A loop that lags therefore runs its
body again without training, which is called an *empty step*. ``protocol/learner/step_budget.py`` decides how many are
due, and ``counting`` puts them between the batches. ``steps`` repeats the latest step and skips its update, and
``model_calls`` lets the model return its latest outputs instead of computing them.
"""
