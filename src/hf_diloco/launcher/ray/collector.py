"""Fetches the learners' output files from their nodes when a run ends."""

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from hf_diloco.errors import DiLoCoError
from hf_diloco.launcher.ray.outputs import Output, Workspace, download, newest
from hf_diloco.launcher.reporter import Reporter
from hf_diloco.launcher.worker import POLL_SECONDS

_CALL_SECONDS = 600.0  # listing compares the copies of a large model


class Collector:
    """Copies the learners' output files from the Ray nodes. If copying from one node fails, the rest are still copied.

    Args:
        run_dir: The run directory.
        reporter: Receives progress and error messages.
        is_cancelled: Returns whether the user has asked to skip the remaining files.

    Attributes:
        has_failed: Whether some files could not be copied, although the user did not skip them.
    """

    def __init__(self, run_dir: Path, reporter: Reporter, is_cancelled: Callable[[], bool]) -> None:
        self.has_failed = False
        self._run_dir = run_dir
        self._reporter = reporter
        self._is_cancelled = is_cancelled
        self._task = ray.remote(_apply)

    def collect(self, workspaces: list[Workspace], destination: Path) -> None:
        """Copy the learners' output files to `destination`, skipping nodes that are no longer alive."""
        self._reporter.message("Collecting the learners' files from their nodes. Press Ctrl-C to skip.")
        listings = {}
        copied = set()
        found: list[tuple[Workspace, Output]] = []
        nodes = cache(ray.nodes)  # called in the loop, where a failure is reported with the location of the files
        for workspace in workspaces:
            with self._reporting_failure(workspace):
                if any(node["Alive"] and node["NodeID"] == workspace.node_id for node in nodes()):
                    listings[workspace] = self._submit(workspace, workspace.outputs, self._run_dir)
        for workspace, listing in listings.items():
            with self._reporting_failure(workspace):
                found += [(workspace, output) for output in self._get(listing)]
        chosen = newest(found)
        replaced = self._run_dir / "replaced" / time.strftime("%Y-%m-%d_%H-%M-%S")
        for workspace in listings:
            outputs = [output for source, output in chosen if source == workspace]
            with self._reporting_failure(workspace):
                for output in outputs:
                    download(output, partial(self._read, workspace), destination, replaced)
                copied |= {output.name.parts[0] for output in outputs}
        if copied:
            self._reporter.message(f"Copied to {destination}: {', '.join(sorted(copied))}")
        if replaced.exists():
            self._reporter.message(f"The files that they replaced are in {replaced}.")

    @contextlib.contextmanager
    def _reporting_failure(self, workspace: Workspace) -> Iterator[None]:
        try:
            yield
        except (ray.exceptions.RayError, DiLoCoError, OSError) as error:
            self.has_failed |= not self._is_cancelled()
            self._reporter.message(
                f"Not all files were copied from {workspace.host}: {error}. Copy them from {workspace.path} on that "
                "node before Ray deletes the directory.",
                "red",
            )

    def _read(self, workspace: Workspace, name: Path, offset: int) -> bytes:
        chunk: bytes = self._get(self._submit(workspace, workspace.read, name, offset))
        return chunk

    def _submit(self, workspace: Workspace, method: Callable[..., Any], *arguments: object) -> Any:
        node = NodeAffinitySchedulingStrategy(workspace.node_id, soft=False)
        return self._task.options(num_cpus=0, scheduling_strategy=node).remote(partial(method, *arguments))

    def _get(self, call: Any) -> Any:
        deadline = time.monotonic() + _CALL_SECONDS
        while not self._is_cancelled():
            with contextlib.suppress(ray.exceptions.GetTimeoutError):
                return ray.get(call, timeout=POLL_SECONDS)
            if time.monotonic() > deadline:
                raise DiLoCoError(f"no answer within {_CALL_SECONDS:.0f} s")
        raise DiLoCoError("the copy was cancelled")


def _apply(function: Callable[[], Any]) -> Any:
    return function()
