"""Runs a job on the real syncer and learners in virtual time."""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import NamedTuple

import torch

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.protocol.syncer.membership.hangs import HUNG_SECONDS
from hf_diloco.protocol.wait_reason import WaitReason
from hf_diloco.tools.simulate.virtual_learner import VirtualLearner
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun
from pairs.jobs import SHARED, Incident, Job, Machine

FRAGMENT_SIZE = 2048
# A step moves each parameter by about this much.
STEP_SIZE = 1e-3
NOTICE_SECONDS = 30.0
ALIVE_SECONDS = 25.0
# A learner that waits for work notices it within this share of the duration of the run.
MAX_POLL_SHARE = 0.007


class Waited(NamedTuple):
    """A wait on the tape."""

    learner_id: int | None
    reason: WaitReason
    began_at: float
    ended_at: float


class Loss(NamedTuple):
    """Discarded work on the tape. The number is the total of the learner's process so far."""

    learner_id: int
    reason: DiscardReason
    at: float
    num_examples: int


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result of one run. The lists of numbers count examples, by learner id."""

    seconds: float  # until the model was saved; infinite if it never was
    trained: list[int]
    merged: list[int]
    reported: list[int]  # The syncer has counted these as trained.
    taped: list[float]  # The merges on the tape hold these, averaged over the fragments.
    distances: list[float]  # Each fragment of the saved model has this root mean square.
    interrupted: list[int]  # not merged in every fragment when an incident ended the learner's process
    coverage: dict[str, Coverage]
    waits: list[Waited]
    losses: list[Loss]
    left_at: dict[int, float]
    returned_at: dict[int, float]  # when a learner that had left began to train again
    trained_until: list[float]  # when each learner's last step ended
    log: list[str]

    def __str__(self) -> str:
        return f"saved at {self.seconds:.0f} s, trained {self.trained}, merged {self.merged}"


class RandomWalk:
    """A model whose steps are random. They are only drawn when a fragment is read."""

    def __init__(self, seed: int, num_fragments: int) -> None:
        self.shapes = {f"layer{index}": (FRAGMENT_SIZE,) for index in range(num_fragments)}
        self.positions = []
        self.num_examples = 0
        self._values = [torch.zeros(FRAGMENT_SIZE) for _ in range(num_fragments)]
        self._num_steps = 0
        self._drawn_until = [0] * num_fragments
        self._generator = torch.Generator().manual_seed(seed)

    def begin_step(self, global_step):
        pass

    def end_step(self):
        self._num_steps += 1
        self.num_examples += len(self.positions)
        return len(self.positions)

    def read(self, fragment):
        distance = STEP_SIZE * math.sqrt(self._num_steps - self._drawn_until[fragment.index])
        self._drawn_until[fragment.index] = self._num_steps
        noise = torch.randn(FRAGMENT_SIZE, generator=self._generator)
        return self._values[fragment.index].add_(noise, alpha=distance).clone()

    def add_(self, fragment, correction):
        self._values[fragment.index].add_(correction)

    def write_(self, fragment, value):
        self._drawn_until[fragment.index] = self._num_steps
        self._values[fragment.index].copy_(value)

    def forget(self):
        """Return to the base model, which a new process loads."""
        self._drawn_until = [self._num_steps] * len(self._values)
        for values in self._values:
            values.zero_()


class JobRun(VirtualRun):
    """A run whose learners have their own datasets, batches and incidents. It is over once the model is saved."""

    def __init__(self, job: Job) -> None:
        machines = job.machines
        self.models = [RandomWalk(learner_id, job.num_fragments) for learner_id in range(len(machines))]
        self.log: list[str] = []
        self.waits: list[Waited] = []
        self.losses: list[Loss] = []
        self.left_at: dict[int, float] = {}
        self.returned_at: dict[int, float] = {}
        self.interrupted = [0] * len(machines)
        self.taped = [0.0] * len(machines)
        self._job = job
        self._specs = [_data_spec(job, machine) for machine in machines]
        self._quitting: set[int] = set()
        config = SyncerConfig(
            num_fragments=job.num_fragments,
            total_steps=job.length if job.unit in ("steps", "recipe steps") else None,
            recipe_batch_size=machines[0].batch_size if job.unit == "recipe steps" else None,
            total_tokens=job.length if job.unit == "tokens" else None,
        )
        speeds = [_speed(job, machine) for machine in machines]
        starts = [machine.start_seconds for machine in machines]
        # Only learners that read their data by themselves count their own steps.
        data = None if job.unit == "steps" else self._specs[0]
        super().__init__(config, self.models, speeds, self._log, data=data, start_seconds=starts)
        for learner_id, machine in enumerate(machines):
            if machine.incident:
                self.at(machine.incident.at_seconds, partial(self._begin_incident, learner_id, machine.incident))

    @property
    def is_over(self) -> bool:
        return self.saved_at is not None

    def _start(self, learner_id, *arguments):
        spec = self._specs[learner_id]
        self.models[learner_id].positions = [0] * spec.step_size  # unless the run distributes the data
        total_steps = spec.steps_until(spec.limit) if spec.num_epochs else self._hello.total_steps
        self._hello = replace(self._hello, data=spec, step=StepSpec(spec.step_size), total_steps=total_steps)
        super()._start(learner_id, *arguments)
        learner = self._learners[learner_id]
        learner._poll = partial(self._poll, learner)
        if self._quitting or any(machine.dataset != SHARED for machine in self._job.machines):
            # These reports keep the run from giving up during a long download. Other jobs omit them to save time.
            self._report_alive(learner, until=self.now)

    def _poll(self, learner: VirtualLearner, ask: Callable[[], object]) -> None:
        """Let a waiting learner ask for work less and less often, because its requests would dominate the cost."""
        if self.now >= learner._poll_at:
            ask()
            waited_seconds = self.now - (learner.milestones.last_step_at or learner.milestones.started_at)
            seconds = min(waited_seconds / 2, MAX_POLL_SHARE * max(self.now, self._job.ideal_seconds))
            learner._poll_at = self.now + max(seconds, self._job.step_seconds / 4)
            self.at(learner._poll_at, learner._wake)

    def _begin_incident(self, learner_id: int, incident: Incident) -> None:
        if incident.kind == "pause":
            self.pause(learner_id, incident.away_seconds)
            self._report_alive(self._learners[learner_id], self.now + incident.away_seconds)
        elif incident.kind == "crash":
            self.crash(learner_id, incident.away_seconds)
        else:
            if incident.kind == "quit":
                self._quitting.add(learner_id)
                # From now on, the run gives up on learners that are silent for an hour, which real ones never are.
                for learner in self._learners.values():
                    self._report_alive(learner, until=self.now)
            notice_seconds = max(NOTICE_SECONDS, 3 * self._job.machines[learner_id].step_seconds)
            self.preempt(learner_id, notice_seconds, incident.away_seconds)

    def _report_alive(self, learner: VirtualLearner, until: float) -> None:
        """Send the reports of a learner that evaluates until the given time, and rarer ones afterwards."""
        if self.now < until:
            learner.send(ms.Alive())
            self.after(ALIVE_SECONDS, partial(self._report_alive, learner, until))
        elif learner.is_alive:
            # The syncer now expects such reports whenever it waits. These are as rare as a hang allows, to save time.
            learner.send(ms.Alive())
            self.after(HUNG_SECONDS / 2, partial(self._report_alive, learner, until))

    def _replace(self, learner, away_seconds):
        batch_size = self._job.machines[learner.learner_id].batch_size
        self.interrupted[learner.learner_id] += learner.state.unmerged_steps() * batch_size
        if learner.learner_id in self._quitting and learner.is_alive:
            self.receive(learner, ms.Goodbye(reason="quit"), None)
        super()._replace(learner, away_seconds)

    def receive(self, learner, message, payload):
        if isinstance(message, ms.Goodbye) and learner.learner_id in self._quitting:
            message = ms.Goodbye(reason="quit", for_good=True)
        super().receive(learner, message, payload)

    def _log(self, kind: str, **fields) -> None:
        if kind == "leave":
            self.left_at.setdefault(fields["learner_id"], self.now)
        elif kind == "begin":
            self.returned_at |= {who: self.now for who in fields["learner_ids"] if who in self.left_at}
        elif kind == "discarded":
            reason = DiscardReason(fields["reason"])
            self.losses.append(Loss(fields["learner_id"], reason, self.now, fields["tokens_discarded"]))
        if kind == "round":
            for one in fields["participants"]:
                self.taped[one["learner_id"]] += one["tokens"] / self._job.num_fragments
            updates = [(one["learner_id"], one["steps"], one["wire_format"]) for one in fields["participants"]]
            self.log.append(f"{self.now:9.1f} merge of fragment {fields['fragment_index']}: {updates}")
        elif kind == "waited":
            learner_id, reason, seconds = fields["learner_id"], fields["reason"], fields["lasted_seconds"]
            self.waits.append(Waited(learner_id, WaitReason(reason), self.now - seconds, self.now))
            self.log.append(f"{self.now:9.1f} waited {seconds:.1f} s for learner {learner_id}: {reason}")
        elif kind in ("begin", "leave", "warning", "refusal", "discarded"):
            self.log.append(f"{self.now:9.1f} {kind} {fields}")


@lru_cache(maxsize=2)
def run_job(job: Job) -> Outcome:
    """Run a job, unless the previous pair has run it."""
    run = JobRun(job)
    limit_seconds = _limit_seconds(job)
    # This keeps the agenda of a stuck run from running empty.
    run.at(math.inf, lambda: None)
    try:
        run.run(limit_seconds)
    finally:
        run.syncer.close()
    trained_until = [0.0] * len(job.machines)
    for process in run.processes:
        trained_until[process.learner_id] = process.milestones.last_step_at or trained_until[process.learner_id]
        run.log.append(f"learner {process.learner_id}: {process.milestones}")
    accounts = [run.syncer.ledger.account(learner_id) for learner_id in range(len(job.machines))]
    return Outcome(
        seconds=math.inf if run.saved_at is None else run.saved_at,
        trained=[model.num_examples for model in run.models],
        merged=[account.tokens_merged for account in accounts],
        reported=[account.tokens_trained for account in accounts],
        taped=run.taped,
        distances=[float(values.square().mean().sqrt()) for values in run.state.tensors().values()],
        interrupted=run.interrupted,
        coverage={one.dataset: one for one in run.syncer.data.coverage()},
        waits=run.waits,
        losses=run.losses,
        left_at=run.left_at,
        returned_at=run.returned_at,
        trained_until=trained_until,
        log=run.log,
    )


def _limit_seconds(job: Job) -> float:
    """Return the time after which a run counts as stuck. It covers the hour that a run may wait for a learner."""
    transfer_seconds = max(machine.upload_seconds + machine.download_seconds for machine in job.machines)
    slowest_seconds = max(replace(job, machines=(machine,)).ideal_seconds for machine in job.machines)
    return 3600 + 6 * transfer_seconds + 3 * slowest_seconds


def _data_spec(job: Job, machine: Machine) -> DataSpec:
    num_epochs = job.length if job.unit == "epochs" else None
    return DataSpec(machine.dataset, "random", machine.num_examples, machine.batch_size, num_epochs=num_epochs)


def _speed(job: Job, machine: Machine) -> Speed:
    speed = Speed(step_seconds=machine.step_seconds, link_seconds=0.001, jitter=0.02)
    if not machine.upload_seconds:
        return speed
    model_bytes = 2 * job.num_fragments * FRAGMENT_SIZE
    return replace(
        speed,
        link_seconds=0.02,
        upload_bytes_per_second=model_bytes / machine.upload_seconds,
        bytes_per_second=model_bytes / machine.download_seconds,
    )
