"""The public Python API to start, watch and stop a run."""

import concurrent.futures
import dataclasses
import os
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from hf_diloco.config import DiLoCoPlugin, choose_transport
from hf_diloco.core.factories import factory_names, with_named_factories
from hf_diloco.core.given_settings import minimal_settings
from hf_diloco.core.settings import NOT_GIVEN, SyncerConfig, config_from_dict, without_auto
from hf_diloco.errors import ConfigError, DiLoCoError, Setting
from hf_diloco.launcher.backend import Backend, LaunchPlan
from hf_diloco.launcher.commands import training_command
from hf_diloco.launcher.config_file import resolve_defaults, run_settings
from hf_diloco.launcher.epochs import store_epochs, stored_epochs
from hf_diloco.launcher.job_options import JobOptions
from hf_diloco.launcher.learner import as_variables, attach_variable
from hf_diloco.launcher.local import LocalBackend
from hf_diloco.launcher.outcome import RunResult
from hf_diloco.launcher.reporter import LogReporter, Reporter
from hf_diloco.launcher.supervisor import Supervisor, new_run_dir
from hf_diloco.launcher.worker import POLL_SECONDS
from hf_diloco.limits import check_limits
from hf_diloco.links.port.address_file import advertised_address
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.history.restore import holds_run, restore_if_empty
from hf_diloco.syncer.monitoring.algorithm import announce_algorithm
from hf_diloco.systems import require_linux

StrPath = str | os.PathLike[str]


class Run:
    """A training run with one syncer and several learners. This is the Python equivalent of `hf-diloco launch`.

    A background thread supervises the processes and logs to `hf_diloco.launcher`. The run stops gracefully when the
    `with` block ends or the calling process exits.

    Arguments that are not described below, such as `num_learners` and `run_dir`, have the meaning and the default of
    the `hf-diloco launch` option of the same name.

    As with `hf-diloco launch`, a learner setting is taken from the first of these that has it: an argument, `env`, the
    `HF_DILOCO_*` variables of this process, and the `diloco_config` section.

    Example:
        ```python
        from hf_diloco import Run

        with Run(["train.py", "--max_steps", "1000"], num_learners=2, max_restarts=10) as run:
            for status in run.watch():
                print(status.state, status.outer_step)
            print(run.wait().model_dir)
        ```

    Args:
        command: The path of a script, or a list such as `["train.py", ...]`, `["-m", "module", ...]` or
            `["trl", "sft", ...]`. In its arguments, `{learner_id}` is replaced by each learner's id.
        config: A `SyncerConfig` or a dict of its fields. Only the non-default fields of a `SyncerConfig` are used.
            `expected_learners` and `num_shards` default to `num_learners`.
        resume: Whether to resume the run in `run_dir` with its stored settings. A finished run continues if it
            ended early, or if the number of steps or epochs has been increased.
        rollback_to: With `resume`, continue from the checkpoint of this step and discard later progress.
        skip_data: With `rollback_to`, never train on the data of the undone steps again.
        weights: With `rollback_to`, the digest of the checkpoint, if that step has several.
        backend: A `RayBackend` to train on a Ray cluster. By default, all processes run on this machine.
        accelerate_config: An Accelerate config file, or one per learner (the last is reused for any remaining ones).
            Its `diloco_config` section provides run settings and defaults for arguments that are None.
        attach: Whether to add DiLoCo to the script's `Trainer` or Accelerate loop, if the script does not do so itself.
            For a script with several stages, `"loop"` or `"trainer"` selects the one that joins the run.
        env: Additional environment variables for the learners.

    Attributes:
        run_dir: Absolute path of the run directory.

    Raises:
        ConfigError: An argument is invalid, or the training program does not exist.
    """

    def __init__(
        self,
        command: StrPath | Sequence[StrPath],
        *,
        num_learners: int | None = None,
        run_dir: StrPath | None = None,
        config: SyncerConfig | Mapping[str, Any] | None = None,
        epochs: float | None = None,
        resume: bool = False,
        rollback_to: int | None = None,
        skip_data: bool = False,
        weights: str | None = None,
        backend: Backend | None = None,
        accelerate_config: StrPath | Sequence[StrPath] = (),
        nproc_per_learner: int | None = None,
        gpus_per_learner: int | None = None,
        max_restarts: int | None = None,
        shutdown_seconds: float | None = None,
        attach: bool | str = True,
        env: Mapping[str, str] | None = None,
        listen: str | None = None,
        advertise: str | None = None,
        report_to: str | None = None,
        metrics_port: int | str | None = None,
        transport: str | None = None,
    ) -> None:
        require_linux("`Run`")
        if not isinstance(command, str | os.PathLike | Iterable):
            raise ConfigError(
                f"Run starts a command in new processes, and cannot take a {type(command).__name__}. Put the training "
                'code in a script, and pass its path and arguments: Run(["train.py", "--lr", "1e-4"], num_learners=2).'
            )
        config_files = [Path(path) for path in _as_list(accelerate_config)]
        DiLoCoPlugin(syncer=None, transport=choose_transport(transport))  # validates the inherited variables
        environment = {name: str(value) for name, value in (env or {}).items()}
        defaults = resolve_defaults(config_files, os.environ | environment)
        settings = _explicit_settings(config)
        # an argument overrides the run length in the config file
        lengths = {"epochs", "total_steps", "total_tokens"}
        if epochs is not None or lengths & settings.keys():
            defaults = {name: value for name, value in defaults.items() if name not in lengths}
        job = JobOptions.resolve(
            defaults,
            num_learners=num_learners,
            run_dir=run_dir,
            epochs=epochs,
            gpus_per_learner=gpus_per_learner,
            nproc_per_learner=nproc_per_learner,
            max_restarts=max_restarts,
            shutdown_seconds=shutdown_seconds,
            listen=listen,
            advertise=advertise,
            transport=transport,
            report_to=report_to,
            metrics_port=metrics_port,
        )
        check_limits(vars(job) | run_settings(defaults) | settings)
        if resume and job.run_dir is None:
            raise ConfigError("--resume requires the --run-dir of the earlier run.")
        if rollback_to is not None and not resume:
            raise ConfigError("--rollback-to requires --resume.")
        if skip_data and rollback_to is None:
            raise ConfigError("--skip-data requires --rollback-to.")
        if weights and rollback_to is None:
            raise ConfigError("--weights requires --rollback-to.")
        if job.advertise is not None:
            advertised_address(job.advertise, 0)
        if job.num_learners is None:
            raise ConfigError(Setting("num_learners", None), " must be an integer of at least 1.")
        script = training_command(_as_list(command), attach=bool(attach))
        self._plan = LaunchPlan(**vars(job), script=script, config_files=config_files, environment=environment)
        self._variables = attach_variable(attach) | as_variables(num_ranks=self._plan.num_processes)
        self._backend: Backend = backend or LocalBackend()
        self._settings = run_settings(defaults) | settings
        if not resume:
            self._settings = without_auto(self._settings)
        for name, flag in ("total_steps", "--total-steps"), ("total_tokens", "--total-tokens"):
            if job.epochs is not None and name in self._settings:
                raise ConfigError(f"--epochs and {flag} both set the length of the run. Pass only one of them.")
        self._resume = resume
        self._syncer_options = {
            "advertise": job.advertise,
            "report_to": job.report_to,
            "metrics_port": job.metrics_port,
            "transport": job.transport,
            "rollback_to": rollback_to,
            "weights": weights,
            "skip_data": skip_data or None,
            "extend": (resume and rollback_to is None) or None,
        }
        if not resume:
            self._new_settings(self._plan.num_learners)
        self.run_dir = Path(job.run_dir or new_run_dir()).absolute()
        self._supervisor: Supervisor | None = None
        self._result: concurrent.futures.Future[RunResult] = concurrent.futures.Future()
        self._stop_requested = False
        self._stale_status_time: float | None = None

    def start(self, reporter: Reporter | None = None) -> Run:
        """Start the run in the background. Entering a `with` block calls this method.

        Args:
            reporter: Receives messages and status updates instead of the logger.

        Returns:
            This run.

        Raises:
            ConfigError: Resources are unavailable, or the run directory is in use or inconsistent with `resume`.
            DiLoCoError: The run was already started, or its directory is not writable.
        """
        if self._supervisor is not None:
            raise DiLoCoError("This run was already started. Create a new Run with resume=True to continue it.")
        with RunDirectory(self.run_dir) as directory:  # a new directory is removed again after an error
            stored = self._stored_settings(directory)
            epochs = str(self._plan.epochs or "") or (stored_epochs(directory) if self._resume else "")
            environment = self._plan.environment | self._variables | as_variables(epochs=epochs)
            supervisor = self._backend.supervisor(directory, dataclasses.replace(self._plan, environment=environment))
            settings = stored or self._new_settings(supervisor.num_startable_learners)
            config = config_from_dict(settings)
            if stored:  # the syncer reads the stored settings itself; as flags, they would all become explicit
                settings = self._settings | {"syncer_shards": config.syncer_shards, "num_shards": config.num_shards}
            store_epochs(directory, epochs)
            # Without `resume`, the user asks for a new run, which the syncer must not mistake for the finished one.
            if directory.has_only_result and not self._resume:
                directory.status.unlink()
            directory.address.unlink(missing_ok=True)  # the learners are given the new port
        self._stale_status_time = directory.load_status().time
        self._supervisor = supervisor
        if self._stop_requested:
            supervisor.request_stop()
        options = _without_none(settings | self._syncer_options)
        reporter = reporter or LogReporter()
        announce_algorithm(config, reporter.message)

        def supervise() -> None:
            try:
                self._result.set_result(supervisor.run(reporter, options))
            except BaseException as error:
                self._result.set_exception(error)

        threading.Thread(target=supervise, name="hf-diloco-supervisor", daemon=True).start()
        return self

    def status(self) -> Status | None:
        """Return the current status (as in `hf-diloco status --json`), or None if the syncer has not started yet."""
        status = self._started().directory.load_status()
        is_current = self._result.done() or status.time != self._stale_status_time
        return status if status and is_current else None

    def watch(self, interval_seconds: float = 1.0) -> Iterator[Status]:
        """Yield the status whenever it changes, ending with the final status.

        Args:
            interval_seconds: The polling interval.

        Raises:
            DiLoCoError: The syncer or a learner could not be started.
        """
        last = None
        is_done = False
        while not is_done:
            is_done = self._result.done()
            if (status := self.status()) and status != last:
                last = status
                yield status
            concurrent.futures.wait([self._result], interval_seconds)
        self._result.result()

    def wait(self, timeout_seconds: float | None = None) -> RunResult:
        """Wait until all processes of the run have exited.

        Args:
            timeout_seconds: Maximum time to wait. By default, there is no limit.

        Returns:
            The result of the run. Learner failures do not raise an exception, so check `RunResult.ok`.

        Raises:
            TimeoutError: The timeout expired. The run is not stopped.
            DiLoCoError: The syncer or a learner could not be started.
        """
        self._started()
        # Short waits let Python handle a signal that the kernel delivered to another thread.
        while timeout_seconds is None and not self._result.done():
            concurrent.futures.wait([self._result], POLL_SECONDS)
        if not concurrent.futures.wait([self._result], timeout_seconds).done:
            raise TimeoutError(f"The run in {self.run_dir} is still running after {timeout_seconds:g} s.")
        return self._result.result()

    def stop(self) -> RunResult:
        """Stop the run gracefully and wait for it to exit.

        The learners send their last updates and save their checkpoints, and then the syncer saves the global model.

        Returns:
            The result of the run. If the run has already ended, its existing result is returned.
        """
        if not self._stop_requested:
            self.request_stop()
        return self.wait()

    def request_stop(self) -> None:
        """Request a graceful stop without blocking, like Ctrl-C. A second call kills the processes immediately."""
        self._stop_requested = True
        if self._supervisor is not None:
            self._supervisor.request_stop()

    def __enter__(self) -> Run:
        return self if self._supervisor else self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _started(self) -> Supervisor:
        if self._supervisor is None:
            raise DiLoCoError("The run has not been started. Call start(), or use the run in a `with` block.")
        return self._supervisor

    def _new_settings(self, num_startable: int) -> dict[str, Any]:
        num_learners = self._plan.num_learners
        settings = {"expected_learners": num_learners, "num_shards": num_learners, **self._settings}
        config = config_from_dict(settings)
        if config.expected_learners > num_learners:
            raise ConfigError(
                f"--expected-learners {config.expected_learners} is above --num-learners {num_learners}. Lower it, or "
                "use `hf-diloco syncer` and `hf-diloco join` to wait for learners on other machines."
            )
        return settings | {"expected_learners": max(num_startable, config.min_quorum)} | self._settings

    def _stored_settings(self, directory: RunDirectory) -> dict[str, Any] | None:
        """Return the settings to resume with, or None for a new run."""
        mirror = self._settings.get("mirror")
        if self._resume:
            restore_if_empty(directory, mirror)
            if not directory.has_run:
                raise ConfigError(f"{directory.path} has no run to resume. Omit --resume to start a new run.")
            return directory.settings_of_run(self._settings)
        if mirror and holds_run(mirror):
            raise ConfigError(f"{mirror} already holds a run. Pass --resume to restore it, or choose another --mirror.")
        if directory.has_checkpoints:
            raise ConfigError(
                f"{directory.path} already holds a run. Pass --resume to continue it, or choose another --run-dir."
            )
        return None


def _as_list(value: StrPath | Sequence[StrPath]) -> list[StrPath]:
    return [value] if isinstance(value, str | os.PathLike) else list(value)


def _without_none(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


def _explicit_settings(config: SyncerConfig | Mapping[str, Any] | None) -> dict[str, Any]:
    if isinstance(config, Mapping) and NOT_GIVEN in config:  # the output of `config_to_dict`
        config = config_from_dict(config)
    if isinstance(config, SyncerConfig):
        config = minimal_settings(config)
    settings = with_named_factories(_without_none(config or {}))
    for setting, name in factory_names(settings).items():
        if name.startswith("__main__:"):
            raise ConfigError(f"The syncer's process cannot import {setting}={name}. Move it to a module of its own.")
    return settings
