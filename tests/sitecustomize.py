"""Reduces garbage collection in the Python processes that tests start, which find this file on ``PYTHONPATH``.

Importing torch and Transformers creates a million long-lived objects, and collections keep traversing them.
"""

import gc

gc.set_threshold(20_000, 50, 1000)
