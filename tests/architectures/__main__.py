"""Runs the sweep, as in `python tests/architectures` or `python tests/architectures llama t5`."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).absolute().parent.parent)
    from support import environment  # noqa: F401

    from architectures.sweep import main

    sys.exit(main())
