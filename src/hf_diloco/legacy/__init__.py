"""Code that only programs for earlier releases use. They reach it through the table in ``_deprecated.py``."""
