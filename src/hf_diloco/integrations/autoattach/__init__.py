"""Runs an unmodified training script as a learner.

Libraries read environment variables at import time, and scripts often set those variables just before the import.
Importing a library early would ignore these settings, so each library is patched only when the script imports it.
"""
