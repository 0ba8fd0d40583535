"""Implements the ``hf-diloco stop`` command."""

import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.cli.remote import RunOrAddress, SecretFile, remote_run
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage.migrations.directory import check_can_stop
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_format import check_format
from hf_diloco.storage.status_file import OVER, Status, as_status
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.syncer.monitoring.result import better_model_lines, saved_loss_line, selection_lines
from hf_diloco.syncer.remote.client import RemoteRun
from hf_diloco.syncer.remote.requests import Stop

_POLL_SECONDS = 0.5
_DISK_PATIENCE_SECONDS = 10.0  # The status is slow to show that the operator has just made room.


def stop(
    run_dir: RunOrAddress,
    timeout_seconds: Annotated[
        float, typer.Option(metavar="SECONDS", min=0, help="How long to wait for the last steps and for disk space.")
    ] = 1800.0,
    token_file: SecretFile = None,
) -> None:
    """Stop a run on all machines, so that it can be resumed without losing a step.

    Each learner completes its step, waits until it is merged, saves a checkpoint and exits. The syncer then saves the
    global model and exits. To resume the run, repeat the commands that started it.

    The command waits for the syncer. Its exit code is 1 if a connected learner's steps were not all merged, or if
    a disk of the syncer had no room to save the run.
    """
    if not math.isfinite(timeout_seconds):
        raise ConfigError(f"--timeout-seconds must be a finite number, not {timeout_seconds}.")
    if remote := remote_run(run_dir, token_file):
        before = remote.load_status()
        status, path = _stop_remote_syncer(remote, timeout_seconds)
    else:
        directory = RunDirectory.of_run(run_dir)
        before = directory.load_status()
        try:
            if directory.is_in_use():
                _stop_syncer(directory, timeout_seconds)
        except OSError as error:
            raise DiLoCoError(f"The run directory {directory.path} cannot be written: {error}.") from error
        status, path = directory.load_status(), directory.path
    if status.state not in OVER:
        raise DiLoCoError(
            f"The syncer of {path} has died, or could not write to its disk, so its learners may still be "
            "training. Start it again, and repeat this command once they have reconnected."
        )
    if status.unsaved:
        _report_learners(before, status)
        raise DiLoCoError(f"The run is stopped, but it was not saved completely. {' '.join(status.unsaved)}")
    other_models = [*better_model_lines(status, path), *selection_lines(status, path / "model")]
    for line in filter(None, [saved_loss_line(status), *other_models]):
        typer.echo(line)
    if status.state == "finished":
        typer.echo(f"The run has finished. The global model is in {path / 'model'}")
        return
    typer.echo(f"The run is stopped at step {status.step:,}. To resume it, repeat the commands that started it.")
    if not _report_learners(before, status):
        raise typer.Exit(1)


def _stop_syncer(directory: RunDirectory, timeout_seconds: float) -> None:
    check_can_stop(check_format(directory.path))
    _announce_wait(directory.load_status, timeout_seconds)
    request = StopRequest(directory.path)
    request.write(timeout_seconds)
    has_named_disk = False
    while directory.is_in_use():
        if request.read() is None:  # a syncer that was still starting has discarded it
            request.write(timeout_seconds)
        has_named_disk = has_named_disk or _name_full_disk(directory.load_status())
        time.sleep(_POLL_SECONDS)
    request.clear()


def _stop_remote_syncer(remote: RemoteRun, timeout_seconds: float) -> tuple[Status, Path]:
    """Return the last status of the syncer, and the run directory on its host."""
    _announce_wait(remote.load_status, timeout_seconds)

    def follow() -> tuple[Status, Path]:
        has_named_disk = False
        replies = remote.replies(Stop(timeout_seconds))
        while not (reply := next(replies)).is_last:
            has_named_disk = has_named_disk or _name_full_disk(as_status(reply.status))
        return as_status(reply.status), Path(reply.path)

    return remote.persist(follow)


def _announce_wait(load_status: Callable[[], Status], timeout_seconds: float) -> None:
    if timeout_seconds:
        _require_merges(load_status, min(timeout_seconds, _DISK_PATIENCE_SECONDS))
    typer.echo(f"Waiting up to {timeout_seconds:g} s for the learners' last steps, and then for the syncer to save...")


def _name_full_disk(status: Status) -> bool:
    """Say so if the syncer waits for a disk, and return whether it does."""
    if status.waits_for_disk:
        typer.echo("\n".join([*status.wait_notes, "To stop without waiting, use --timeout-seconds 0."]))
    return status.waits_for_disk


def _require_merges(load_status: Callable[[], Status], patience_seconds: float) -> None:
    """Refuse to interrupt the learners while their steps cannot be merged, because a request cannot be taken back."""
    deadline = time.monotonic() + patience_seconds
    while (status := load_status()).waits_for_disk and status.state == "training":
        if time.monotonic() >= deadline:
            raise DiLoCoError(
                f"The run was not stopped, because its last steps cannot be merged. {' '.join(status.wait_notes)} Make "
                "room and repeat this command. To replace the disk, stop only the syncer, with Ctrl-C or SIGTERM: no "
                "merge is lost, and the learners keep training. To stop everything now, pass --timeout-seconds 0."
            )
        time.sleep(_POLL_SECONDS)


def _report_learners(before: Status, after: Status) -> bool:
    """Name the learners that did not stop in good order. Return whether all connected ones were merged completely."""
    lost_before = {row.learner_id: row.tokens_lost for row in before.learners}
    connected = {row.learner_id for row in before.learners if row.is_connected}
    absent = {row.learner_id for row in before.learners if row.state == "absent" and before.state not in OVER}
    is_complete = True
    for row in after.learners:
        num_tokens = row.tokens_trained - row.tokens_merged - lost_before.get(row.learner_id, 0)
        if num_tokens > 1:  # the counts are rounded
            typer.echo(
                f"Learner {row.learner_id} has {num_tokens:,} tokens that were not merged. If it is still running, "
                "stop it with Ctrl-C or SIGTERM, and resume it from the checkpoint that it saves."
            )
            is_complete = is_complete and row.learner_id not in connected
        elif row.learner_id in absent:
            typer.echo(f"Learner {row.learner_id} was disconnected. Check that it is not still training.")
    return is_complete
