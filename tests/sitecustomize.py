"""Shortens the imports of the Python processes that tests start, which find this file on ``PYTHONPATH``."""

import gc
import os
import sys

# Importing torch and Transformers creates a million long-lived objects, and collections keep traversing them.
gc.set_threshold(20_000, 50, 1000)

# PEFT imports bitsandbytes if it is installed, which takes a fifth of a learner's start. The tests that need it train
# in pytest's own processes, which start before this variable is set.
if "PYTEST_CURRENT_TEST" in os.environ:
    sys.modules["bitsandbytes"] = None
