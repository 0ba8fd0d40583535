"""Print the interpreter from which the Makefile creates `.venv`.

By default, pyenv builds Python without profile-guided optimization, which makes the tests much slower. Distributions
ship optimized builds, so the system's Python is preferred if it can take the place of the one that runs this script.
"""

import os
import subprocess
import sys
import sysconfig

SYSTEM_PYTHON = "/usr/bin/python3"
# Debian packages ensurepip and the headers separately. A virtual environment needs one, and torch.compile the other.
PROBE = f"""
import ensurepip, os, sys, sysconfig
assert sys.version_info[:2] == {sys.version_info[:2]}
assert os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h"))
"""


def choose_python() -> str:
    is_optimized = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    if is_optimized or not os.path.exists(SYSTEM_PYTHON):
        return sys.executable
    probe = subprocess.run([SYSTEM_PYTHON, "-I", "-c", PROBE], capture_output=True, check=False)
    return SYSTEM_PYTHON if probe.returncode == 0 else sys.executable


if __name__ == "__main__":
    print(choose_python())
