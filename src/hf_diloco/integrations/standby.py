"""A standby process that speeds up learner restarts: ``python -m hf_diloco.integrations.standby TARGET...``.

Most of the restart time is spent importing torch and Transformers. The launcher therefore keeps a spare process that
has imported them and started its RPC fork server. The process runs the training script when its stdin is closed.

A single-process learner gets one after its first failure. It is named ``hfd-standby``, and uses a few hundred MB.
"""

import atexit
import gc
import importlib
import os
import sys
from functools import partial
from typing import Any

from hf_diloco.integrations.runner import find_target, run
from hf_diloco.links.host import helper
from hf_diloco.links.prestart import prestart_link
from hf_diloco.processes.target import RUNNER

# These set variables for their own use, as they would in a new process.
_LIBRARIES = ("accelerate", "datasets", "deepspeed", "hf_diloco", "huggingface_hub", "torch", "transformers")
# The preloaded libraries read variables with these prefixes when they are imported.
_READ_AT_IMPORT = (
    "HF_", "HUGGINGFACE_", "TRANSFORMERS_", "TORCH_", "PYTORCH_", "CUDA_", "OMP_", "MKL_", "OPENBLAS_", "XDG_", "USE_",
)  # fmt: skip


def main() -> None:
    """Import the libraries, wait until stdin is closed, and then run the training script."""
    argv = sys.argv[1:]
    target = find_target(argv)
    target.set_import_path()
    if target.kind != "executable":
        prestart_link()
        for name in ("transformers", "accelerate"):
            importlib.import_module(f"hf_diloco.integrations.{name}")
        gc.collect()
        gc.freeze()  # otherwise the script's first allocations start a full collection of the libraries' objects
        atexit.register(gc.unfreeze)  # Triton reports objects that are not collected at the exit as leaks
    helper.set_name("standby")
    sys.stdin.read()
    helper.set_name("learner")
    if target.kind != "executable":
        sys.addaudithook(partial(_restart_if_environment_changes, argv, os.getcwd(), sys.path[0]))
    run(target)


def _restart_if_environment_changes(
    argv: list[str], directory: str, sources: str, event: str, arguments: tuple[Any, ...]
) -> None:
    """Restart the process if the script sets an environment variable that a preloaded library may have read.

    The script may also set it through another library, such as python-dotenv.
    """
    if event != "os.putenv" or helper.has_opened_link.is_set():
        return
    name, value = map(os.fsdecode, arguments)
    if os.environ.get(name) == value:
        return
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__") in ("os", "_collections_abc", "collections.abc"):
        frame = frame.f_back
    path = frame.f_code.co_filename
    module = frame.f_globals.get("__name__", "")
    is_library = "-packages" in path or module.startswith("hf_diloco.")
    is_script = module == "__main__" or (path.startswith(sources) and not is_library)
    if is_script or (name.startswith(_READ_AT_IMPORT) and module.partition(".")[0] not in _LIBRARIES):
        helper.end_unused()  # `execv` skips the exit handlers
        os.chdir(directory)
        os.execv(sys.executable, [sys.executable, "-m", RUNNER, *argv])


if __name__ == "__main__":
    main()
