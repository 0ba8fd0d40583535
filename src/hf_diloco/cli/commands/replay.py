"""Implements the ``hf-diloco replay`` command."""

import contextlib
import os
import sys
from collections.abc import Sequence
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import psutil
import typer
from rich.console import Console
from rich.progress import Progress

from hf_diloco.cli.factories import MergeOption, OuterOptimizerOption, import_factories
from hf_diloco.cli.options import AccelerateConfig, Module, RunDir, Script, ScriptArgs, script_command
from hf_diloco.core.factories import require_registered
from hf_diloco.core.settings import config_to_dict
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.trainer.saving.directories import REPLAY_OUTPUTS
from hf_diloco.launcher.commands import Launcher, plan_launchers, shared_environment, training_command
from hf_diloco.launcher.devices import names_of_gpus
from hf_diloco.launcher.supervisor import new_run_dir
from hf_diloco.processes.child import Child, meaning
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_events
from hf_diloco.storage.tape_parts import is_intact, parts_directory
from hf_diloco.syncer.monitoring.formatting import shorter

if TYPE_CHECKING:
    from hf_diloco.links.base import SyncerLinks
    from hf_diloco.tools.simulate.recording import Recording

_KILL_SECONDS = 30.0


def replay(
    recorded: Annotated[Path, typer.Argument(metavar="RUN_DIR", help="Directory of the run to reproduce.")],
    script: Script,
    script_args: ScriptArgs = None,
    run_dir: RunDir = None,
    accelerate_config: AccelerateConfig = None,
    module: Module = False,
    outer_optimizer: OuterOptimizerOption = None,
    merge: MergeOption = None,
) -> None:
    """Reproduce a run on this machine from its event tape: `hf-diloco replay RUN_DIR -- train.py ...`.

    Merges, failures and late joins happen as recorded, so the model is bitwise identical. If a merge differs, the
    command reports it and exits with code 1. Trainer's output_dir is redirected to `outputs` in the new run directory,
    and Trainer uploads nothing to the Hub.

    If the learners started from checkpoints, first copy that of each learner N to `outputs/learner-N/` in a new
    directory, and pass that directory as --run-dir.

    A replay cannot reproduce a branch, learners with several ranks, or a run in which a learner discarded progress that
    had stayed unmerged for too long. It covers only the training before a rollback, a change of length, a loss of saved
    merges, or the merge of steps from a learner's checkpoint. It leaves out the evaluations of --eval-every, so later
    steps can differ if those drew random numbers.
    """
    command = training_command(script_command(script, script_args, module))
    source = RunDirectory(recorded, create=False)
    if not source.has_run:
        raise ConfigError(f"{recorded} is not a run directory: it has no event tape ({source.tape.name}).")
    if not is_intact(source.tape):
        raise ConfigError(f"A replay needs the whole event tape, but {parts_directory(source.tape)} lacks a part.")

    from hf_diloco.links.syncer_end import NetworkSyncerLinks  # these load torch, which takes seconds
    from hf_diloco.syncer.export.model_directory import export_model
    from hf_diloco.tools.simulate.recording import Recording
    from hf_diloco.tools.simulate.replay import Replay

    recording = Recording(read_events(source.tape))
    import_factories(outer_optimizer, merge)
    for config in (recording.config, *recording.configs.values()):
        require_registered(config_to_dict(config))
    launchers = plan_launchers(max(recording.processes) + 1, accelerate_config or [], None, names_of_gpus())
    if any(launcher.num_processes > 1 for launcher in launchers):
        raise ConfigError("Replay supports one process per learner. Set num_processes to 1 in --accelerate-config.")
    console = Console(highlight=False, soft_wrap=True, markup=False, emoji=False)
    directory = RunDirectory(run_dir or new_run_dir())
    if directory.has_run:
        raise ConfigError(f"{directory.path} already holds a run. To keep its model, choose another --run-dir.")
    directory.claim()
    links = NetworkSyncerLinks("127.0.0.1", 0, directory.read_or_make_token(tls=False))
    learners = _Learners(links, directory, launchers, command, recording)
    with contextlib.closing(learners), Progress(console=console) as progress:
        task = progress.add_task("Merges", total=recording.num_merges)
        replayed = Replay(recording, links, learners, lambda: progress.advance(task))
        replayed.run()
        learners.wait(console)
    export_model(
        replayed.state.tensors(),
        replayed.initial_model.auxiliary.tensors,
        replayed.initial_model.files,
        directory.model,
    )
    outcome = "followed the simulation" if recording.is_simulated else "are bitwise identical"
    outcome += "" if recording.is_complete else f"; after them, {recording.ends}"
    console.print(f"All {recording.num_merges:,} merges {outcome}. The model is in {shorter(directory.model)}")


class _Learners:
    """Manages the learner processes of a replay, and kills them all when it is closed."""

    def __init__(
        self,
        links: SyncerLinks,
        directory: RunDirectory,
        launchers: Sequence[Launcher],
        script: Sequence[str],
        recording: Recording,
    ) -> None:
        from hf_diloco.integrations.shared.setup.run_date import RUN_DATE  # slow to import

        self._links = links
        self._directory = directory
        self._launchers = launchers
        self._script = script
        self._shared = {
            **shared_environment(launchers),
            REPLAY_OUTPUTS: str(directory.path / "outputs"),
            RUN_DATE: os.environ.get(RUN_DATE) or recording.run_date or date.today().isoformat(),
            "HF_DILOCO_TOKEN_FILE": str(directory.token),
            "HF_DILOCO_NUM_SHARDS": str(recording.config.num_shards or len(launchers)),
        }
        self._children: dict[int, Child] = {}
        self._num_started = 0

    def start(self, learner_id: int) -> None:
        self._num_started += 1
        launcher = self._launchers[learner_id]
        join = {"HF_DILOCO_SYNCER": self._links.address, "HF_DILOCO_LEARNER_ID": str(learner_id)}
        self._children[learner_id] = Child(
            f"Learner {learner_id}",
            [sys.executable, *launcher.command(self._script)],
            self._directory.logs / f"{self._num_started:03d}-learner-{learner_id}.log",
            {**self._shared, **join, **launcher.environment},
            grace_seconds=0.0,
        )

    def kill(self, learner_id: int) -> None:
        child = self._children[learner_id]
        for process in child.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        child.wait(_KILL_SECONDS)
        child.stop()

    def exit_message(self, learner_id: int) -> str | None:
        """Return the exit status and last output of a learner, or ``None`` if it is running."""
        child = self._children[learner_id]
        code = child.poll()
        return None if code is None else f"It ended with {meaning(code)}. {child.tail()}"

    def wait(self, console: Console) -> None:
        """Wait for the learners' scripts to exit after training has finished."""
        for child in self._children.values():
            while not child.wait(_KILL_SECONDS):
                console.print(f"{child.name} is still running its script. See {child.log}")

    def close(self) -> None:
        for learner_id in self._children:
            self.kill(learner_id)
