"""The scores of a run and the models that are kept for them. ``catalog.py`` has the rules, and uses no I/O."""
