"""Runs an unmodified script as one rank of a learner: ``python -m hf_diloco.integrations.runner TARGET...``."""

import os
import sys
from argparse import Namespace
from collections.abc import Sequence
from types import TracebackType
from typing import Any

from wrapt import register_post_import_hook

from hf_diloco.errors import ConfigError, JoinError, OtherRankError
from hf_diloco.integrations.autoattach.hooks import install, program
from hf_diloco.integrations.autoattach.processes import begin_rank
from hf_diloco.integrations.autoattach.seeding import seed_from_run
from hf_diloco.integrations.autoattach.single_rank import RankRestart
from hf_diloco.integrations.shared.setup.rank_store import is_first_rank
from hf_diloco.integrations.shared.setup.refusals import reject
from hf_diloco.links.prestart import prestart_link
from hf_diloco.processes import lifecycle
from hf_diloco.processes.own_arguments import expand_arguments
from hf_diloco.processes.target import NOT_ATTACHABLE, Target

_PROGRAM_OPTIONS = ("training_script", "training_script_args", "module", "no_python", "quiet")


def find_target(argv: Sequence[str]) -> Target:
    """Parse the training command, expanding ``{learner_id}``. Exit with an error if the program does not exist."""
    if learner_id := os.environ.get("HF_DILOCO_LEARNER_ID"):
        argv = expand_arguments(argv, learner_id)
    try:
        return Target.parse(argv)
    except ConfigError as error:
        reject(str(error))


def run(target: Target) -> None:
    """Run the program as a learner, attaching to its Trainer or Accelerate loop unless ``--no-attach`` is set."""
    rank_restart = RankRestart(target)
    begin_rank(target)
    if target.kind in ("script", "module") and is_first_rank():  # a CLI often trains in a child
        prestart_link()
    if target.attaches:
        install()
        seed_from_run()
        if target.kind != "script":
            register_post_import_hook(_launch_in_process, "accelerate.commands.launch")
    try:
        with program():
            target.run()
    except SystemExit as error:
        if error.code == NOT_ATTACHABLE:
            lifecycle.report_exit_code(NOT_ATTACHABLE)
        raise
    except Exception as error:
        rank_restart.restart_if_needed(error)
        lifecycle.report_failure(error)  # the launcher may kill this rank before its exit handlers have finished
        if isinstance(error, JoinError | OtherRankError):
            sys.excepthook = _print_without_traceback
        raise


def _print_without_traceback(kind: type[BaseException], error: BaseException, _: TracebackType | None) -> None:
    """Print an error whose cause is outside this process, such as an eviction. A traceback would only hide it."""
    print(f"\n{kind.__name__}: {error}", file=sys.stderr, flush=True)  # a progress bar may have left its line open


def _launch_in_process(module: Any) -> None:
    """Patch ``accelerate launch`` (called by ``trl sft``) to run the script in this process instead of a new one."""

    def launch_command(args: Namespace) -> None:
        defaults = vars(module.launch_command_parser().parse_args(["script"]))
        options = [
            f"--{name}"
            for name, default in defaults.items()
            if name not in (*_PROGRAM_OPTIONS, "nondefault") and getattr(args, name, default) != default
        ]
        if options:
            reject(
                f"the command passes {', '.join(options)} to `accelerate launch`, but hf-diloco starts the learner's "
                "processes. Use --nproc-per-learner or --accelerate-config before the command instead."
            )
        find_target([*(["-m"] if args.module else []), args.training_script, *args.training_script_args]).run()

    module.launch_command = launch_command


if __name__ == "__main__":
    run(find_target(sys.argv[1:]))
