"""Build the emulator if needed, then run Python with the given arguments and the emulator enabled."""

import os
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path[0] = str(TESTS)

from cuda_emulator.build import build  # noqa: E402

os.environ.setdefault("EMULATED_GPUS", "2")
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(build()), str(TESTS), os.environ.get("PYTHONPATH")]))
os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
