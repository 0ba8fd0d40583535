"""Runs ``accelerate launch``, but replaces the launcher by the script if the script runs as a single process.

Since Accelerate 1.16, that launcher kills the script 5 s after SIGTERM, which is too soon to save a checkpoint. It also
hides the script's exit code. Several ranks are still started by ``torchrun``, which waits for them.
"""

import os
import shutil
import signal
import sys
from typing import NoReturn

from hf_diloco.processes import lifecycle
from hf_diloco.processes.causes import signal_cause
from hf_diloco.processes.tree import ACCELERATE_LAUNCH


def substitute(command: list[str]) -> list[str]:
    """Rewrite an ``accelerate launch`` command to use this module. Return any other command unchanged."""
    program = shutil.which(command[0]) or command[0]
    own_directories = {os.path.dirname(os.path.abspath(path)) for path in (sys.executable, sys.argv[0])}
    if os.path.dirname(os.path.abspath(program)) not in own_directories:  # it belongs to another Python environment
        return command
    match [os.path.basename(program), *command[1:]]:
        case ["accelerate", "launch", *arguments] | ["accelerate-launch", *arguments]:
            return [sys.executable, "-m", ACCELERATE_LAUNCH, *arguments]
        case [_, "-m", "accelerate.commands.launch", *arguments]:
            return [command[0], "-m", ACCELERATE_LAUNCH, *arguments]
    return command


def become_script(command: list[str], environment: dict[str, str]) -> NoReturn:
    """Replace the current process by the command that Accelerate has prepared."""
    sys.stdout.flush()
    sys.stderr.flush()
    os.execvpe(command[0], command, environment)


def main() -> None:
    """Run ``accelerate launch`` with the arguments in ``sys.argv``."""
    from accelerate.commands import launch

    prepare = launch.prepare_simple_launcher_cmd_env
    launch.prepare_simple_launcher_cmd_env = lambda args: become_script(*prepare(args))
    try:
        launch.main()
    except BaseException as error:
        _report_killed_ranks(error.__context__ if isinstance(error, SystemExit) else error)
        if lifecycle.find_cause(lifecycle.read(os.environ.get(lifecycle.VARIABLE, ""))).is_of_run:
            sys.exit(1)  # rank 0 has printed all that there is to know
        raise


def _report_killed_ranks(error: BaseException | None) -> None:
    """Report the ranks that died of a signal, other than the SIGTERM with which ``torchrun`` stops the survivors."""
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

    if not isinstance(error, ChildFailedError):
        return
    for rank, failure in sorted(error.failures.items(), key=lambda item: item[1].timestamp):
        if failure.exitcode < 0 and failure.exitcode != -signal.SIGTERM:
            lifecycle.report_cause(lifecycle.EventKind.RANK_KILLED, signal_cause(f"Rank {rank}", -failure.exitcode))


if __name__ == "__main__":
    main()
