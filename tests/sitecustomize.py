"""Reduces garbage collection in the Python processes that tests start, which find this file on ``PYTHONPATH``.

Importing torch and Transformers creates a million long-lived objects, and each full collection traverses them all.
"""

import gc

gc.set_threshold(*gc.get_threshold()[:2], 1000)  # the young generations are collected as usual
