"""Runs a Python command line in the network namespace of descriptor 4, without starting a new interpreter."""

import ctypes
import os
import sys

from support import preloaded

if __name__ == "__main__":
    if ctypes.CDLL(None, use_errno=True).setns(4, 0):
        raise OSError(ctypes.get_errno(), "setns")
    os.close(4)
    preloaded.run([sys.executable, *sys.argv[1:]], dict(os.environ), os.getcwd())
