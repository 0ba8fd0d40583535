"""Implements the ``hf-diloco chaos`` command."""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console

from hf_diloco.cli.options import AccelerateConfig, Module, RunDir, ScriptArgs, script_command, with_settings
from hf_diloco.cli.signals import on_stop_signal
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.commands import Launcher, plan_launchers, training_command
from hf_diloco.launcher.devices import names_of_gpus
from hf_diloco.launcher.local import LocalRun
from hf_diloco.launcher.supervisor import new_run_dir
from hf_diloco.limits import MAX_FAULTS, check_limit
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_events
from hf_diloco.syncer.monitoring.display import Display
from hf_diloco.tools.chaos.disk import DiskFaults
from hf_diloco.tools.chaos.faults import NETWORK_KINDS, Fault, choose, fault_schedule
from hf_diloco.tools.chaos.injector import FaultInjector
from hf_diloco.tools.chaos.resources import ResourceMonitor
from hf_diloco.tools.report.fault_labels import display_name

DEFAULT_SCRIPT = Path(__file__).parents[2] / "tools" / "chaos" / "train_small.py"
_RESTARTS = 1000  # in a row
_STEP_SECONDS = 0.5
_RECOVERY_SECONDS = 60.0  # the default script trains this much longer than faults are injected


class ChaosRun(LocalRun):
    """A local run with faults injected after its first merge."""

    def __init__(
        self, directory: RunDirectory, launchers: Sequence[Launcher], script: list[str], faults: Sequence[Fault]
    ) -> None:
        super().__init__(directory, launchers, script, max_restarts=_RESTARTS)
        self._has_networks = any(fault.kind in NETWORK_KINDS for fault in faults)
        self._networks = directory.path / "networks"
        self._networks.mkdir()
        self.resources = ResourceMonitor(self.processes)
        self.injector = FaultInjector(
            faults,
            self.processes,
            self._networks,
            lambda text: self.reporter.message(text, "magenta"),
            DiskFaults(directory),
        )

    def around(self, learner_id: int) -> list[str]:
        """Return the Python arguments that run a learner behind the fault-injecting network relay."""
        return [
            "-m",
            "hf_diloco.tools.chaos.network",
            str(self._networks / f"learner-{learner_id}"),
        ] * self._has_networks

    def check(self) -> None:
        """Inject any faults whose scheduled time has passed."""
        super().check()
        if self.notices.merged:
            self.resources.sample()
            self.injector.poll()

    def stop_all(self) -> None:
        """Undo all faults and stop the run."""
        self.injector.end()
        super().stop_all()


@with_settings
def chaos(
    settings: dict[str, Any],
    script: Annotated[
        str | None,
        typer.Argument(metavar="SCRIPT", show_default="a small Llama", help="Training script, module or command."),
    ] = None,
    script_args: ScriptArgs = None,
    num_learners: Annotated[int, typer.Option(min=1, help="Number of learners.")] = 3,
    minutes: Annotated[
        float, typer.Option(min=0.1, help="How long to inject faults, starting at the first merge.")
    ] = 10,
    every_seconds: Annotated[float, typer.Option(min=0.1, help="Mean time between two faults (Poisson).")] = 20,
    seed: Annotated[int, typer.Option(help="Seed of the fault schedule.")] = 0,
    kinds: Annotated[
        str,
        typer.Option(
            metavar="KIND[:TARGET],...",
            show_default="process and network faults",
            help="Faults to inject, for example kill:learner,cut. Process: kill, stop. Network: cut, one_way, slow, "
            "reset, drop, late. Disk: disk_full, broken_checkpoint.",
        ),
    ] = "",
    compare: Annotated[
        bool, typer.Option(help="Repeat the run without faults to measure goodput. Doubles the time.")
    ] = True,
    run_dir: RunDir = None,
    accelerate_config: AccelerateConfig = None,
    module: Module = False,
    step_seconds: Annotated[
        float | None,
        typer.Option(min=0, show_default=str(_STEP_SECONDS), help="Minimum step time of the default script."),
    ] = None,
) -> None:
    """Test fault tolerance: train on this machine while killing processes and disrupting the network.

    Failed processes are restarted. The report shows detection times, recovery times and goodput (useful throughput
    relative to a run without failures). The exit code is 1 if the run fails or the token counts do not add up.

    SCRIPT must start from scratch and train for longer than --minutes. Network faults isolate each learner in a network
    namespace, which requires root or unprivileged user namespaces. Download models and datasets beforehand.

    The targets of kill and stop are learner, rank, syncer and shard. kill also takes syncer+learner, everything, and
    the RPC helpers listener, rpc_server and rpc_client. stop:rank is used only if --kinds names it. Network faults are
    not available with shards.
    """
    from hf_diloco.tools.chaos.report import comparison, render

    settings = {"expected_learners": num_learners, "num_shards": num_learners, **settings}
    SyncerConfig(**settings)  # validates the settings before anything starts
    kinds_of_faults = choose(kinds.split(",") if kinds else [], settings.get("syncer_shards", 1))
    path = run_dir or new_run_dir()
    seconds = 60 * minutes
    if not math.isfinite(seconds + every_seconds):
        raise ConfigError("--minutes and --every-seconds must be finite.")
    check_limit("The number of faults in these --minutes", seconds / every_seconds, MAX_FAULTS)
    if path.is_dir() and any(path.iterdir()):
        raise ConfigError(f"{path} is not empty. Choose another --run-dir.")
    launchers = plan_launchers(num_learners, accelerate_config or [], None, names_of_gpus())
    if script is None:
        step_seconds = _STEP_SECONDS if step_seconds is None else step_seconds
        if not 0 < step_seconds < math.inf:
            raise ConfigError(f"--step-seconds must be positive and finite, not {step_seconds}.")
        max_steps = settings.get("total_steps") or math.ceil((seconds + _RECOVERY_SECONDS) / step_seconds)
        script = str(DEFAULT_SCRIPT)
        script_args = [f"--max_steps={max_steps}", f"--step_seconds={step_seconds}", f"--seed={seed}"]
    elif step_seconds is not None:
        typer.echo("Warning: --step-seconds applies only to the default script.", err=True)
    command = training_command(script_command(script, script_args, module))
    faults = fault_schedule(
        seed, seconds=seconds, every_seconds=every_seconds, num_learners=num_learners, kinds=kinds_of_faults
    )
    drawn = {(fault.kind, fault.target) for fault in faults}
    if kinds and (absent := [display_name(":".join(pair)) for pair in kinds_of_faults if pair not in drawn]):
        remedy = "Raise --minutes or lower --every-seconds."
        typer.echo(f"Warning: the random schedule does not include {', '.join(absent)}. {remedy}", err=True)
    console = Console(highlight=False)
    report = _train(ChaosRun(RunDirectory(path / "storm"), launchers, command, faults), settings, seconds, console)
    report |= {"seed": seed, "seconds": seconds, "every_seconds": every_seconds, "num_learners": num_learners}
    if compare:
        console.print("\nRepeating the run without faults.")
        calm = _train(ChaosRun(RunDirectory(path / "calm"), launchers, command, []), settings, seconds, console)
        report |= comparison(report, calm)
    (path / "report.json").write_text(json.dumps(report, indent=2) + "\n")
    console.print(render(report), soft_wrap=True)
    if report["problems"]:
        raise typer.Exit(1)


def _train(run: ChaosRun, settings: dict[str, Any], seconds: float, console: Console) -> dict[str, Any]:
    from hf_diloco.storage.saved_run import latest_run
    from hf_diloco.syncer.status.accounting import Account
    from hf_diloco.tools.chaos.report import build_report

    with Display(console) as display, on_stop_signal(run.request_stop):
        good = run.run(display, settings).ok
    run.directory.faults.write_text("".join(f"{json.dumps(one.to_dict())}\n" for one in run.injector.injected))
    saved = latest_run(run.directory)
    if not good or saved is None:
        raise typer.Exit(1)
    survivors = [learner_id for learner_id, learner in run.learners_by_id.items() if not learner.cancelled]
    accounts = [Account(**values) for values in saved.facts.accounts]
    tape = list(read_events(run.directory.tape))
    metrics = run.directory.path / "eval.json"  # written by the default script
    eval_loss = json.loads(metrics.read_text()).get("eval_loss") if metrics.exists() else None
    report = build_report(tape, run.injector.injected, accounts, survivors, seconds)
    return report | run.resources.report() | {"eval_loss": eval_loss}
