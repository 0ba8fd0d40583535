"""Reports misuse of streams and devices.

Each fault is appended to the file named by ``EMULATED_CUDA_FAULTS``, or printed, as ``KIND: MODULE:LINE ...``:

- ``unordered read``, ``unordered write``: a stream uses memory without waiting for another stream that used it.
- ``early free``: memory is freed while another stream may use it, without ``record_stream``.
- ``changed source``: pinned memory changes while its upload may be in flight.
- ``stray context``: a thread waits for an event or pins memory while an unused device is current, which creates a
  context there.
- ``busy wait``: a background thread waits for an event without ``blocking=True``, which occupies a core.
"""

import os
import sys

_LIBRARIES = {"cuda_emulator", "torch", "contextlib", "functools"}
_FORWARDS_STEPS = (
    "hf_diloco.learner.optimizer.step_hooks"  # An optimizer's own faults belong to whoever called its step.
)


def _is_skipped(module):
    return module.partition(".")[0] in _LIBRARIES or module == _FORWARDS_STEPS


def call_site():
    """Return the innermost calling line outside PyTorch and the emulator."""
    frame = sys._getframe(1)
    while frame.f_back and _is_skipped(frame.f_globals.get("__name__", "")):
        frame = frame.f_back
    return f"{frame.f_globals.get('__name__')}:{frame.f_lineno}"


def report(kind, *sites):
    line = f"{kind}: {' '.join(sites)}"
    if path := os.environ.get("EMULATED_CUDA_FAULTS"):
        with open(path, "a", encoding="utf-8") as file:
            print(line, file=file)
    else:
        print(f"emulated CUDA: {line}", file=sys.stderr)
