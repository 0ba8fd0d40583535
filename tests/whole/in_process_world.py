"""Helpers for running a real syncer and real learners in threads, with injectable connection failures."""

import json
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from support.children import DEADLINE_SECONDS, wait_until
from support.faulty_links import FaultyHub
from torch import nn

from hf_diloco import DiLoCoPlugin, SyncerConfig
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.rank import never
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.service import Syncer


class _TapeReader:
    """Parses each line of a tape only once, so that polling the tape does not starve the threads of the run."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._parsed = b""
        self._lines: list[dict[str, Any]] = []

    def lines(self) -> list[dict[str, Any]]:
        with self._lock:
            content = self._path.read_bytes() if self._path.exists() else b""
            if not content.startswith(self._parsed):  # the test has deleted or edited the tape
                self._parsed, self._lines = b"", []
            complete = content[: content.rfind(b"\n") + 1]
            self._lines += [json.loads(line) for line in complete[len(self._parsed) :].splitlines() if line.strip()]
            self._parsed = complete
            return list(self._lines)


class World:
    """A syncer and its learners, each in a thread.

    By default, a learner stands for a script that counts the epochs of its own shard, so the run ends at a known step.
    """

    def __init__(
        self,
        path: Path,
        *,
        seed: int | None = None,
        syncer_class: type[Syncer] = Syncer,
        **settings: Any,
    ) -> None:
        self.hub = FaultyHub(seed=seed)
        self.directory = RunDirectory(path / "run")
        settings.setdefault("recipe_learners", settings.get("expected_learners", 1))
        self.syncer = syncer_class(SyncerConfig(**settings), self.hub, self.directory)
        self.models: dict[int, nn.Module] = {}
        self.failures: list[BaseException] = []
        self.died: list[threading.Thread] = []
        self._threads: list[threading.Thread] = []
        self._tape_reader = _TapeReader(self.directory.tape)
        self.syncer_thread = self.start(self.syncer.run)

    def start(self, target: Callable[..., None], *args: Any, **kwargs: Any) -> threading.Thread:
        def run() -> None:
            try:
                target(*args, **kwargs)
            except SystemExit:  # a simulated crash
                self.died.append(thread)
            except BaseException as error:
                self.failures.append(error)

        thread = threading.Thread(target=run, daemon=True)
        self._threads.append(thread)
        thread.start()
        return thread

    def learner(
        self,
        learner_id: int,
        *,
        model: nn.Module | None = None,
        steps: int | None = 60,
        steps_from_epochs: bool = True,
        num_shards: int | None = 4,
        resumed_at: int = 0,
        resumed_from: str = "",
        optimizer: torch.optim.Optimizer | None = None,
        **script: Any,
    ) -> Leader:
        model = model if model is not None else make_model()
        self.models[learner_id] = model
        plugin = DiLoCoPlugin(syncer="in-process:1", learner_id=learner_id)
        link = self.hub.connect(learner_id, incarnation=str(id(model)))
        return Leader(
            ModelParameters(model),
            plugin,
            total_steps=steps,
            steps_from_epochs=steps_from_epochs,
            num_shards=num_shards,
            resumed_at=resumed_at,
            resumed_from=resumed_from,
            link=link,
            optimizer=optimizer,
            **script,
        )

    def tape(self, kind: str) -> list[dict[str, Any]]:
        return [line for line in self._tape_reader.lines() if line["kind"] == kind]

    def join(self) -> None:
        for thread in self._threads:
            thread.join(DEADLINE_SECONDS)
            assert not thread.is_alive(), "a thread did not end"
        assert not self.failures, self.failures

    def accounts(self) -> dict[int, dict[str, Any]]:
        """Return the syncer's status row for each learner that joined."""
        rows = {row["learner_id"]: row for row in self.syncer.status()["learners"]}
        assert rows.keys() == self.models.keys()
        return rows


class DyingSyncer(Syncer):
    """A syncer that simulates a crash between two events, after which it writes and sends nothing."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.dies = threading.Event()

    def _on_link_event(self, event: Any) -> None:
        if self.dies.is_set():
            raise SystemExit
        super()._on_link_event(event)

    def _write_status(self) -> None:
        if self.dies.is_set():
            raise SystemExit
        super()._write_status()


class RestartWorld(World):
    """An in-process run whose syncer can be killed and restarted."""

    def __init__(self, path: Path, *, seed: int | None = None, **settings: Any) -> None:
        super().__init__(path, seed=seed, syncer_class=DyingSyncer, **settings)
        self.settings = settings

    def kill_syncer(self) -> None:
        assert isinstance(self.syncer, DyingSyncer)
        self.syncer.dies.set()
        self.syncer_thread.join(DEADLINE_SECONDS)
        assert not self.syncer_thread.is_alive()
        for thread in threading.enumerate():  # a real crash would end these threads too
            if thread.name == "hf-diloco checkpoint":
                thread.join(DEADLINE_SECONDS)

    def restart_syncer(self) -> None:
        self.syncer = DyingSyncer(SyncerConfig(**self.settings), self.hub, self.directory)
        self.syncer_thread = self.start(self.syncer.run)


def wait_for_merges(world: World, count: int) -> None:
    wait_until(lambda: len(world.tape("round")) >= count, f"{count} merges")


def make_model(*, width: int = 8, frozen: float = 0.0) -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 2))
    model.register_buffer("scale", torch.tensor([frozen]))
    return model


def train(
    world: World,
    learner_id: int,
    *,
    steps: int = 60,
    at: dict[int, Callable[[], None]] | None = None,
    lr: float = 0.05,
    pace_seconds: float = 0.003,
    ends: bool = True,
    until: threading.Event | None = None,
    dies: Callable[[], bool] = never,
    optimizer_class: type[torch.optim.SGD] = torch.optim.SGD,
    **options: Any,
) -> None:
    """Run a typical user training loop.

    ``at`` maps step numbers to callbacks that inject faults, and ``until`` ends the loop early. If ``dies`` is set, the
    learner stops without leaving the run, as if it had crashed.
    """
    learner = world.learner(learner_id, steps=steps, **options)
    model = world.models[learner_id]
    optimizer = optimizer_class(model.parameters(), lr=lr)
    generator = torch.Generator().manual_seed(learner_id)
    learner.join(interrupted=dies)
    for step in range(1, 10 * steps):
        inputs = torch.randn(8, 4, generator=generator)
        nn.functional.mse_loss(model(inputs), inputs[:, :2] * 2).backward()
        optimizer.step()
        optimizer.zero_grad()
        if at and step in at:
            at[step]()
        threading.Event().wait(pace_seconds)
        if dies() or not learner.step(tokens=8) or (until is not None and until.is_set()):
            break
        if not ends and world.syncer._stopping.is_set():
            learner.close()
            return
    if not learner.finish(interrupted=dies):
        assert dies()
        learner.close()
        raise SystemExit


def parameters(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def leave_at(world: World, learner_id: int, step: int, *, drain_seconds: float, steps: int = 10_000) -> None:
    learner = world.learner(learner_id, steps=steps)
    learner.join()
    optimizer = torch.optim.SGD(world.models[learner_id].parameters(), lr=0.05)
    for _ in range(step):
        inputs = torch.randn(8, 4)
        nn.functional.mse_loss(world.models[learner_id](inputs), inputs[:, :2] * 2).backward()
        optimizer.step()
        optimizer.zero_grad()
        threading.Event().wait(0.003)
        learner.step(tokens=8)
    learner.leave("enough", drain_seconds=drain_seconds)
