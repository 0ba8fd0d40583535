"""Simulates a run in virtual time, using the code of the real syncer and learners.

Inner steps and message delivery advance the clock, and so do copies and merges if the model stands for a real size.
Runs with the same arguments are bitwise identical.
"""

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, cast

from torch import Tensor

import hf_diloco
from hf_diloco import timebase
from hf_diloco.algorithm.codec import digest
from hf_diloco.algorithm.matrix_shapes import typical_width
from hf_diloco.algorithm.rules import rule_of
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.schedule import StepSpec, TrainingSpec
from hf_diloco.protocol.syncer.damping.damper import real_width
from hf_diloco.protocol.syncer.transfers.link_policy import LinkPlan
from hf_diloco.storage import events
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.learners.admission import Admission
from hf_diloco.tools.simulate.merge_cost import SyncerCpu
from hf_diloco.tools.simulate.real_size import Costs, RealSize
from hf_diloco.tools.simulate.virtual_learner import Model, VirtualLearner
from hf_diloco.tools.simulate.virtual_network import Agenda, Speed, Worker
from hf_diloco.tools.simulate.virtual_syncer import VirtualSyncer


class VirtualRun(Agenda):
    """Simulates a syncer and one learner per model.

    Without ``data``, the models stand for scripts that count the epochs of their own shards. Each of them then takes
    ``total_steps``, instead of sharing these with the others.

    Args:
        config: The run's settings. They must set its length, unless ``data`` has a number of epochs.
        models: The model of each learner. The first to connect provides the initial parameters.
        speeds: The step time and the link of each learner.
        record: Called for each tape event, like ``Tape.write``.
        seed: Determines the jitter.
        data: A dataset that the syncer distributes.
        shares_steps: Whether the learners share ``total_steps`` even without ``data``.
        uploads_base: Whether the initial parameters cross a learner's link. By default, the syncer has them at hand.
        start_seconds: When each learner starts. By default, all start at once.
        stands_for: The size of a model on accelerators, whose limits and times the run takes.

    Attributes:
        syncer: The coordinator, with its ledgers of tokens and data.
        processes: Every learner process so far, in the order of their starts.
        participants: The number of merges with each number of learners.
        verdicts: The learner and the verdict of each rejected update.
        saved_at: When the final model was saved.
    """

    def __init__(
        self,
        config: SyncerConfig,
        models: Sequence[Model],
        speeds: Sequence[Speed],
        record: Callable[..., object] = lambda kind, **fields: None,
        seed: int = 0,
        *,
        data: DataSpec | None = None,
        shares_steps: bool = False,
        uploads_base: bool = False,
        start_seconds: Sequence[float] = (),
        stands_for: RealSize | None = None,
    ) -> None:
        super().__init__()
        self.seed = seed
        self.processes: list[VirtualLearner] = []
        self.participants: Counter[int] = Counter()
        self.saved_at: float | None = None
        self._write_line = record
        self._uploads_base = uploads_base
        self._ticks_at = math.inf
        self._learners: dict[int, VirtualLearner] = {}
        self._cut_until = [0.0] * len(models)
        self._hello = _hello(config, models, data)
        if data is None and not shares_steps:
            self._hello = replace(self._hello, steps_from_epochs=True)
        self._costs = Costs()
        self._merger = Worker(self)
        if stands_for is not None:
            self._hello = replace(self._hello, stands_for=int(stands_for.num_parameters))
            orthogonalizes = len(models) > 1 and rule_of(config).orthogonalizes
            self._costs = stands_for.costs(self._hello.size_factor, config.wire_format, orthogonalizes=orthogonalizes)
        self._width_factor = real_width(self._hello) / max(typical_width(models[0].shapes.values()), 1)
        self.run_spec = RunSpec.from_first(replace(config, total_steps=None), 0, self._hello)
        with self._simulating():
            self.syncer = VirtualSyncer(self.run_spec, cast(SyncerLinks, self), self._record)
            if stands_for is not None:
                self.syncer.delay_merge = partial(self._delay_merge, SyncerCpu(stands_for.num_syncer_cores))
            for learner_id, (model, speed) in enumerate(zip(models, speeds, strict=True)):
                if start_seconds:
                    self.at(start_seconds[learner_id], partial(self._start, learner_id, model, speed))
                else:
                    self._start(learner_id, model, speed)
        self.state = self.syncer.state
        self.verdicts = self.syncer.verdicts

    @property
    def is_over(self) -> bool:
        """Whether every learner has received the final parameters."""
        return self.syncer.rounds.done(self.now)

    @property
    def outer_step(self) -> int:
        """The syncer's global step."""
        return self.syncer.rounds.outer_step

    @property
    def link_plan(self) -> LinkPlan:
        """The formats and intervals that the run uses now."""
        return self.syncer.rounds.traffic.plan

    @property
    def mean_interval(self) -> float:
        """The mean number of steps between two merges of a fragment so far."""
        return self.syncer.outer_step * self.run_spec.layout.num_fragments / max(self.participants.total(), 1)

    @property
    def bytes_moved(self) -> float:
        """The size of all payloads that were sent so far, in both directions, at the size that the model stands for."""
        return self._hello.size_factor * sum(process.bytes_moved for process in self.processes)

    def run(self, until: float = math.inf) -> None:
        """Run the simulation to completion, or until the given virtual time."""
        with self._simulating():
            while not self.is_over and self.advance(until):
                pass

    @contextmanager
    def _simulating(self) -> Iterator[None]:
        """Use the virtual clock, and mute what the simulated processes log. Their warnings are on the tape."""
        logger = logging.getLogger("hf_diloco")
        level = logger.level
        logger.setLevel(logging.CRITICAL)
        try:
            with timebase.virtual(lambda: self.now):
                yield
        finally:
            logger.setLevel(level)

    def crash(self, learner_id: int, away_seconds: float) -> None:
        """Kill a learner and restart it after ``away_seconds`` with the same model object."""
        if self._learners[learner_id].is_alive:
            self._replace(self._learners[learner_id], away_seconds)

    def preempt(self, learner_id: int, notice_seconds: float, away_seconds: float) -> None:
        """Give a learner ``notice_seconds`` to merge its steps, and then continue as :meth:`crash` does."""
        learner = self._learners[learner_id]
        if learner.is_alive:
            self.after(0.0, partial(learner.preempt, notice_seconds))
            self.after(notice_seconds, lambda: self._replace(learner, away_seconds))

    def cut(self, learner_id: int, seconds: float) -> None:
        """Disconnect a learner for ``seconds`` while it keeps training. The learner and syncer both notice at once."""
        self._cut_until[learner_id] = max(self.now + seconds, self._cut_until[learner_id])
        self._disconnect(self._learners[learner_id], "cut off")
        self.after(seconds, lambda: self._connect(learner_id))

    def pause(self, learner_id: int, seconds: float) -> None:
        """Lengthen a learner's current step by ``seconds`` without disconnecting it."""
        self._learners[learner_id].paused_seconds += seconds

    def set_speed(self, learner_id: int, speed: Speed) -> None:
        """Change a learner's speed for the steps and transfers that have not begun or been queued yet."""
        self._learners[learner_id].speed = speed

    def _start(self, learner_id: int, model: Model, speed: Speed) -> None:
        number = sum(process.learner_id == learner_id for process in self.processes)
        weights_digest = digest(model.read(self.run_spec.layout.fragments[0]))
        hello = replace(self._hello, incarnation=f"{learner_id}-{number}", weights_digest=weights_digest)
        self._learners[learner_id] = VirtualLearner(
            self,
            learner_id,
            hello,
            model,
            speed,
            deliver=self.receive,
            seed=self.seed,
            uploads_base=self._uploads_base,
            costs=self._costs,
        )
        self.processes.append(self._learners[learner_id])
        self._connect(learner_id)

    def _replace(self, learner: VirtualLearner, away_seconds: float) -> None:
        learner.exit()
        learner.model.forget()
        self._disconnect(learner, "killed")
        self.after(away_seconds, lambda: self._start(learner.learner_id, learner.model, learner.speed))

    def _connect(self, learner_id: int) -> None:
        learner = self._learners[learner_id]
        if self.now >= self._cut_until[learner_id] and learner.is_alive and learner.link is None:
            learner.connect()

    def _disconnect(self, learner: VirtualLearner, reason: str) -> None:
        if learner.link is not None:
            with self._simulating():
                learner.disconnect()
                self.syncer.disconnect(learner.learner_id, reason)
                self._after_event()

    # The syncer's links and event loop

    def send(self, learner_ids: list[int], message: ms.Message, payload: Tensor | None = None) -> None:
        """Send a message from the syncer."""
        payload = None if payload is None else payload.clone()
        for learner_id in learner_ids:
            self._learners[learner_id].download(message, payload)

    def drop(self, learner_id: int, reason: str) -> None:
        """End a connection on behalf of the syncer. The learner connects again at once."""
        self.after(0.0, lambda: self.cut(learner_id, 0.0))

    def receive(self, learner: VirtualLearner, message: ms.Message, payload: Tensor | None) -> None:
        """Handle a message that the syncer received from a learner."""
        if isinstance(message, ms.Update) and message.steps:
            self._merger.submit(self._size_of(message.fragment_index) * self._costs.update)
        if isinstance(message, ms.Hello):
            self.syncer.join(learner.learner_id, message, Admission())
        else:
            self.syncer.take(learner.learner_id, message, payload)
        self._after_event()

    def _size_of(self, fragment_index: int) -> int:
        return self.run_spec.layout.fragments[fragment_index].num_parameters

    def _delay_merge(self, cpu: SyncerCpu, merge: events.Round, publish: Callable[[], None]) -> None:
        def finish() -> None:
            publish()
            self._after_event()

        size, cost = self._size_of(merge.fragment_index), self._costs.merge
        if merge.damping is not None and merge.update_size is not None:
            cost += self._hello.size_factor * cpu.whitening_cost(merge.damping.block_rows * self._width_factor)
        merge.merge_seconds = size * cost
        merge.update_seconds = size * self._costs.update * len(merge.participants)
        self._merger.submit(merge.merge_seconds, finish)

    def _after_event(self) -> None:
        self.syncer.finish_first_checkpoint(self.now)
        if self.syncer.saved and self.saved_at is None:
            self.saved_at = self.now
        wake_at = self.syncer.rounds.wake_at
        if wake_at is not None and wake_at < self._ticks_at:
            self._ticks_at = wake_at
            self.at(wake_at, self._tick)

    def _tick(self) -> None:
        if self.now >= self._ticks_at:  # else an earlier tick has replaced this one
            self._ticks_at = math.inf
            self.syncer.tick()
            self._after_event()

    def _record(self, kind: str, **fields: Any) -> None:
        if kind == "round":
            self.participants[len(fields["participants"])] += 1
            fields["journal"] = None
        if kind != "checkpoint":  # its directory is temporary
            self._write_line(kind, **fields)


def _hello(config: SyncerConfig, models: Sequence[Model], data: DataSpec | None) -> ms.Hello:
    num_epoch_steps = data.steps_until(data.limit) if data is not None and data.num_epochs else None
    return ms.Hello(
        incarnation="0",
        host="",
        shapes=tuple(models[0].shapes.items()),
        adapters=tuple(getattr(models[0], "adapters", ())),
        training=TrainingSpec(uses_muon=True) if getattr(models[0], "uses_muon", False) else None,
        step=getattr(models[0], "step_spec", StepSpec(data.step_size if data else 0)),
        held=(),
        constants_digest="",
        library_version=hf_diloco.__version__,
        num_shards=len(models) if data is None else None,
        total_steps=num_epoch_steps or config.total_steps,
        steps_from_epochs=num_epoch_steps is not None,
        global_step=0,
        data=data,
    )
