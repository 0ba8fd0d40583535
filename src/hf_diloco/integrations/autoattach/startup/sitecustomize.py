"""Installs the hf-diloco hooks in subprocesses of the training script. Imported at startup via ``PYTHONPATH``."""

import importlib.machinery
import importlib.util
import os
import sys


def _start() -> None:
    here = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != here]
    shadowed = importlib.machinery.PathFinder.find_spec("sitecustomize")
    if shadowed is not None and shadowed.loader is not None:
        module = sys.modules["sitecustomize"] = importlib.util.module_from_spec(shadowed)
        shadowed.loader.exec_module(module)
    if importlib.util.find_spec("hf_diloco") is not None:  # the program may start another environment's Python
        from hf_diloco.integrations.autoattach.hooks import install
        from hf_diloco.integrations.autoattach.processes import install_process_hooks

        install_process_hooks()
        install()


_start()
