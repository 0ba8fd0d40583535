"""``hf-diloco chaos``."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Annotated, Any

import typer
from rich.console import Console

from hf_diloco.chaos.faults import NETWORK_KINDS, Fault, choose, storm
from hf_diloco.chaos.storm import Storm
from hf_diloco.cli.options import (
    AccelerateConfig,
    Module,
    RunDir,
    Script,
    ScriptArgs,
    script_words,
    with_settings,
)
from hf_diloco.cli.signals import on_stop_signal
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.commands import Launcher, names_of_gpus, plan_launchers, training_command
from hf_diloco.launcher.local import LocalRun
from hf_diloco.launcher.supervisor import new_run_dir
from hf_diloco.monitoring.display import Display
from hf_diloco.syncer.disk import events
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.disk.tape import read_events

_RESTARTS = 1000  # in a row


class StormyRun(LocalRun):
    """A run that faults are done to, from its first merge on.

    Args:
        directory: the run directory.
        launchers: how each learner is started.
        script: path of the training script, and its arguments.
        faults: in the order of their times.
    """

    def __init__(
        self, directory: RunDirectory, launchers: Sequence[Launcher], script: list[str], faults: Sequence[Fault]
    ) -> None:
        super().__init__(directory, launchers, script, max_restarts=_RESTARTS)
        self._has_networks = any(fault.kind in NETWORK_KINDS for fault in faults)
        self._networks = directory.path / "networks"
        self._networks.mkdir()
        self.storm = Storm(faults, self.processes, self._networks, lambda text: self.reporter.message(text, "magenta"))

    def around(self, learner_id: int) -> list[str]:
        """Its network is one that can fail."""
        return ["-m", "hf_diloco.chaos.network", str(self._networks / f"learner-{learner_id}")] * self._has_networks

    def check(self) -> None:
        """Do what is due."""
        super().check()
        if self.notices.merged:
            self.storm.look()

    def stop_all(self) -> None:
        """Without faults."""
        self.storm.end()
        super().stop_all()


@with_settings
def chaos(
    settings: dict[str, Any],
    script: Script,
    script_args: ScriptArgs = None,
    num_learners: Annotated[int, typer.Option(min=1, help="How many learners to start.")] = 3,
    minutes: Annotated[
        float, typer.Option(min=0.1, help="For how long faults are done, from the first merge on.")
    ] = 10,
    every_seconds: Annotated[float, typer.Option(min=0.1, help="Mean time between two faults (Poisson).")] = 20,
    seed: Annotated[int, typer.Option(help="Of the storm: the same seed, the same faults at the same times.")] = 0,
    kinds: Annotated[
        str,
        typer.Option(
            metavar="KIND[:VICTIM],...",
            show_default="all",
            help="Only these kinds of faults, e.g. kill,stop:gateway,cut.",
        ),
    ] = "",
    compare: Annotated[
        bool, typer.Option(help="Run the script once more without faults, to compare with. Doubles the time.")
    ] = True,
    run_dir: RunDir = None,
    accelerate_config: AccelerateConfig = None,
    module: Module = False,
) -> None:
    """Train on this machine while things fail: processes are killed and stopped, networks are cut.

    It is `hf-diloco launch --restart` with faults. Afterwards you read how much was merged in spite of them, how long
    it took to notice and to go on, and whether every token is accounted for. Exit code 1 if one is not, or if the run
    did not come to its end.

    The run must be longer than the storm: give SCRIPT enough steps, and let it begin anew. If networks are to fail,
    each learner gets one of its own in which it reaches nothing but the syncer, so what SCRIPT reads must be on this
    machine (HF_HUB_OFFLINE is set); that takes root, or a system that lets users make namespaces.
    """  # fmt: skip
    from hf_diloco.chaos.report import merged_tokens, render

    settings = {"expected_learners": num_learners, "num_shards": num_learners, **settings}
    SyncerConfig(**settings)  # refuses what is out of range before anything is started
    kinds_of_faults = choose(kinds.split(",") if kinds else [], settings.get("syncer_shards", 1))
    path, seconds = run_dir or new_run_dir(), 60 * minutes
    if path.exists() and any(path.iterdir()):
        raise ConfigError(f"{path} is not empty. Give another --run-dir.")
    launchers = plan_launchers(num_learners, accelerate_config or [], None, names_of_gpus())
    words = training_command(script_words(script, script_args, module))
    faults = storm(seed, seconds=seconds, every_seconds=every_seconds, num_learners=num_learners, kinds=kinds_of_faults)
    console = Console(highlight=False)
    tape, report = _train(StormyRun(RunDirectory(path / "storm"), launchers, words, faults), settings, console)
    if compare:
        console.print("\nThe same without faults")
        calm, without = _train(StormyRun(RunDirectory(path / "calm"), launchers, words, []), settings, console)
        report["goodput"] = merged_tokens(tape, seconds) / merged_tokens(calm, seconds)
        report["problems"] += [f"without faults: {problem}" for problem in without["problems"]]
    (path / "report.json").write_text(json.dumps(report, indent=2) + "\n")
    console.print(render(report), soft_wrap=True)
    if report["problems"]:
        raise typer.Exit(1)


def _train(run: StormyRun, settings: dict[str, Any], console: Console) -> tuple[list[events.Event], dict[str, Any]]:
    """Its tape, and the report on it."""
    from hf_diloco.chaos.report import judge
    from hf_diloco.syncer.disk.saved_run import latest_run
    from hf_diloco.syncer.ledger import Account

    with Display(console) as display, on_stop_signal(run.request_stop):
        good = run.run(display, settings).ok
    run.directory.faults.write_text("".join(f"{json.dumps(one.to_dict())}\n" for one in run.storm.happened))
    saved = latest_run(run.directory)
    if not good or saved is None:
        raise typer.Exit(1)
    survivors = [learner_id for learner_id, learner in enumerate(run.learners) if not learner.cancelled]
    accounts = [Account(**values) for values in saved.facts.accounts]
    tape = list(read_events(run.directory.tape))
    return tape, judge(tape, run.storm.happened, accounts, survivors)
