"""Shows a learner's notices. They are not log records, because most scripts hide those below a warning."""

import contextlib
import sys

from tqdm import tqdm


def show(text: str) -> None:
    """Print a line to stderr, above any progress bar. A full disk or a closed terminal does not end training."""
    with contextlib.suppress(OSError), tqdm.external_write_mode(file=sys.stderr):
        print(text, file=sys.stderr, flush=True)
