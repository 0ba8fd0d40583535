"""The training script of a simulated learner. Each step raises a parameter of its own in every fragment by one.

All other steps leave that parameter at zero, and so does any weighting of updates. A model therefore contains a step
exactly if the step's parameter, its mark, is not zero. The step also descends on the loss in `problem`, and sets
its mark in a buffer. That mark is finite even if the step is faulty, so only the fate of the step can keep it out.
"""

import json
import math
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import datasets
import torch
from accelerate import Accelerator
from accelerate.data_loader import prepare_data_loader
from datasets.iterable_dataset import ExamplesIterable
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, IterableDataset
from transformers import TrainerState

from fault_simulation.checks.best_models import Evaluated, bits_of
from fault_simulation.network import network
from fault_simulation.optimizer import AdamW, Rates, shape
from fault_simulation.problem import descend, loss_of
from fault_simulation.scenario import BATCH_SIZE, OUT_OF_MARKS, SECOND_CORPUS, Scenario
from fault_simulation.scheduler import current_process, scheduler
from hf_diloco import DiLoCoPlugin
from hf_diloco.data.sources.inspection import source_of
from hf_diloco.data.sources.source import Source
from hf_diloco.integrations.shared import membership
from hf_diloco.integrations.shared.position import checkpoint_position, recipe_position, resumed
from hf_diloco.integrations.shared.saving.rescue import saving_on_failure
from hf_diloco.integrations.shared.scores import current_score, current_weights
from hf_diloco.integrations.trainer.saving.checkpoints import protect_checkpoints, saved_position
from hf_diloco.integrations.trainer.stage import EvaluationStage
from hf_diloco.learner import joining
from hf_diloco.learner.description import JoiningScript
from hf_diloco.protocol.messages import Score, ScriptEvaluated, WeightsId
from hf_diloco.protocol.pace import Clock
from hf_diloco.protocol.schedule import BatchCounter, StepSpec
from hf_diloco.protocol.syncer.membership.members import IDLE_SECONDS

_SAVE_TOTAL_LIMIT = 2
_WATCHDOG_SECONDS = 600.0  # until the launcher kills a learner that hangs
_accelerator = cache(partial(Accelerator, cpu=True))


class BadExampleError(ValueError):
    """The scenario's bad example was collated, or its damaged file was read."""


class Step(NamedTuple):
    """An optimizer step that some learner has taken. Its index in the list of all steps is its mark."""

    pid: int
    examples: list[int]
    epoch: int
    rates: Rates
    began_at: float
    at: float  # when it ended
    is_cut_off: bool  # the syncer could not hear of it then
    is_faulty: bool  # The model held NaN in every fragment afterwards.
    syncer_incarnation: int  # The learner was last connected to this syncer.


class Start(NamedTuple):
    """The buffer with which a process has begun to train from the global parameters."""

    pid: int
    syncer_incarnation: int
    buffer: torch.Tensor


@dataclass
class Job:
    """The arguments that all learners of a run are started with, and the global step of each of their processes."""

    address: str
    num_steps: int
    num_epochs: int | None
    clocks: list[Clock] = field(default_factory=list)
    # These are the lowest of all evaluations, by the kinds in `best_models`.
    lowest_costs: dict[str, float] = field(default_factory=lambda: {"metric": math.inf, "loss": math.inf})
    evaluated: list[Evaluated] = field(default_factory=list)


class Marks(torch.nn.Module):
    """A model with one vector for each fragment."""

    def __init__(self, scenario: Scenario) -> None:
        super().__init__()
        num_fragments = scenario.settings["num_fragments"]
        self.marks = torch.nn.ParameterList(torch.zeros(scenario.fragment_size) for _ in range(num_fragments))
        self.arrays = [tensor.detach().numpy() for tensor in self.marks]
        self.register_buffer("shaped_by", torch.zeros(scenario.num_marks, dtype=torch.bfloat16))

    def forward(self, input_ids: torch.Tensor, mark: int, value: float) -> None:
        for array in self.arrays:
            array[mark] += value
        self.shaped_by[mark] = 1


@dataclass
class Script:
    """One site across all of its machines and processes. It resumes from checkpoints and rotates them like Trainer."""

    scenario: Scenario
    job: Job
    site: int  # decides its arguments and its data
    learner_ids: list[int]  # one for each machine, oldest first
    disks: Path  # has a directory for each machine
    step_seconds: float
    steps: list[Step]  # shared by all learners
    pause_seconds: float = 0.0  # added to the next step
    num_faulty_steps: int = 0  # the next steps write NaN
    hangs_when_waiting: bool = False  # for data or for the final merges, and no launcher kills it
    leaves: bool = False
    is_early_stop: bool = False  # it leaves because it considers the training done
    ends_loop: bool = False  # instead of leaving, it waits for the final model
    final_model: Marks | None = None
    marks: list[int] = field(default_factory=list)  # of its latest process, and of those that this one continues
    ids_by_pid: dict[int, int] = field(default_factory=dict)  # the learner id of each of its processes
    resumed_marks: dict[int, set[int]] = field(default_factory=dict)  # by id, in the checkpoints that it resumed
    continued_pids: dict[int, int] = field(default_factory=dict)  # for a process that continues others, the first one
    held_marks: set[int] = field(default_factory=set)  # These were unmerged when a long evaluation began.
    starts: list[Start] = field(default_factory=list)

    @property
    def learner_id(self) -> int:
        return self.learner_ids[-1]

    @property
    def output_dir(self) -> Path:
        return self.disks / str(self.learner_id)

    def checkpoints(self) -> list[Path]:
        return sorted(self.output_dir.glob("checkpoint-*"), key=lambda path: int(path.name.rpartition("-")[2]))

    def main(self) -> None:
        membership._memberships.clear()  # a real process would have these to itself
        joining._ended_at.clear()
        self.final_model = None
        self.ids_by_pid[current_process().pid] = self.learner_id
        model, state = self._load()
        saved = saved_position(state)
        self._schedule_steps = num_steps = self._own_steps(saved)
        self._optimizer = AdamW(model, lr=1.0, weight_decay=1.0)
        if self.scenario.restores_other_rates and saved["global_step"]:
            self._optimizer.param_groups[0].update(lr=3.0**self.site, weight_decay=3.0**self.site)
        self._scheduler = LambdaLR(self._optimizer, lambda step: shape(step / num_steps))
        script = JoiningScript(
            total_steps=num_steps,
            optimizer=self._optimizer,
            scheduler=self._scheduler,
            step=StepSpec(BATCH_SIZE, self.scenario.accumulation),
            steps_from_epochs=self.job.num_epochs is not None or self.scenario.counts_own_steps,
            resumed_at=saved["global_step"],
            resumed_from=saved.get("run_key", ""),
            recipe_position=recipe_position(saved),
            work_record=saved.get("work", ""),
        )
        with mock.patch.dict(os.environ, HF_DILOCO_OWN_DATA=str(self._has_own_data)):
            member = membership.Membership(
                model,
                DiLoCoPlugin(syncer=self.job.address, learner_id=self.learner_id, token="ab" * 32),
                script,
                is_training=lambda frame: True,
                source=None if self.scenario.data == "own" else lambda group: self._source(saved),
            )
        self._before_join(member)
        member.join()
        self._report(member)
        member.shutdown.evaluate = partial(self._evaluate, member, model)
        self._on_joined(member, model, saved.get("marks", []))
        args = SimpleNamespace(output_dir=self.output_dir, should_save=True)
        protect_checkpoints(SimpleNamespace(state=state, args=args), member, state.global_step)
        try:
            with saving_on_failure(member, partial(self._save, member, model, state)):
                self._train(member, model, state)
        except Exception as error:
            if member.feed is not None:
                member.feed.fail(error)
            raise
        finally:
            member.end()
        self.final_model = model if member.holds_global else None

    def _before_join(self, member: membership.Membership) -> None:
        self.job.clocks.append(member.learner.clock)

    def _own_steps(self, saved: dict[str, Any]) -> int:
        """Return the length of the script's schedule."""
        if self.job.num_epochs is not None:
            spec = self._source(saved).spec
            return spec.steps_until(spec.limit)
        if "total_tokens" in self.scenario.settings:
            return 100 * (1 + self.site)
        return self.job.num_steps

    def _rates(self, member: membership.Membership) -> Rates:
        position = self._scheduler.last_epoch / self._schedule_steps
        learner = member.learner
        growth = learner.schedule.batch_growth
        return Rates(*self._optimizer.step(), position, learner.run_key, learner.global_step, growth)

    def _next_batches(self, member: membership.Membership) -> Any:
        """Return the examples of one step as a batch, or None if training has ended."""
        if member.feed is None:
            return SimpleNamespace(inputs=[0] * BATCH_SIZE, epoch=0)
        batch = member.next_batch()
        for _ in range(self._batch_counter.take(member.learner.schedule, self.scenario.accumulation) - 1):
            if batch and not member.feed.is_at_break:
                batch = batch._replace(inputs=batch.inputs + member.next_batch().inputs)
        return batch

    def _on_joined(self, member: membership.Membership, model: Marks, saved_marks: list[int]) -> None:
        self._batch_counter = BatchCounter()
        progress = member.learner._exchange.state
        self.resumed_marks.setdefault(self.learner_id, set()).update(saved_marks)
        self.marks = list(saved_marks) if progress.continued else []
        if not progress.continued:
            self.starts.append(Start(current_process().pid, progress.welcome.incarnation, model.shaped_by.clone()))
        if self.marks:
            self.continued_pids[current_process().pid] = self.steps[self.marks[0]].pid

    def _train(self, member: membership.Membership, model: Marks, state: TrainerState) -> None:
        while not member.has_ended:
            if self.hangs_when_waiting:
                member.learner._exchange.pause = lambda **_: scheduler.sleep(1e9)
            if member.stop_requested:
                member.shutdown.drain()
                self._save(member, model, state)
                member.shutdown.depart()
            elif self.leaves and self.ends_loop:
                member.end_loop()
            elif self.leaves and self.is_early_stop:
                member.shutdown.finish(is_early_stop=True)
            elif self.leaves:
                member.shutdown.leave("its user has stopped it")
            elif batch := self._next_batches(member):
                self._step(member, model, batch.inputs, batch.epoch)
                state.global_step += 1
                member.step(loss=1.0)
                member.evaluate(member.shutdown.evaluate)
                if state.global_step % self.scenario.save_steps == 0:
                    if self.scenario.evaluates_locally and not member.has_ended:
                        self._report(member, self._score(member, model, is_swapped=False))
                    self._save(member, model, state)

    def _step(self, member: membership.Membership, model: Marks, examples: list[int], epoch: int) -> None:
        rates = self._rates(member)
        began_at = scheduler.now
        pause_seconds, self.pause_seconds = self.pause_seconds, 0.0
        if pause_seconds or self.num_faulty_steps:
            current_process().disturb(pause_seconds + 2 * self.step_seconds)
        if pause_seconds == math.inf:
            scheduler.sleep(_WATCHDOG_SECONDS)
            current_process().kill()
        scheduler.sleep(pause_seconds + self.step_seconds * scheduler.rng.uniform(0.9, 1.1))
        assert len(self.steps) < self.scenario.num_marks, OUT_OF_MARKS
        with torch.enable_grad():  # all simulated threads share this flag
            model(torch.tensor(examples), len(self.steps), math.nan if self.num_faulty_steps else 1.0)
        for array in model.arrays:
            descend(array, self.scenario.rate_factor)
        self.num_faulty_steps = max(self.num_faulty_steps - 1, 0)
        self.marks.append(len(self.steps))
        process = current_process()
        is_faulty = all(math.isnan(array.sum()) for array in model.arrays)
        is_cut_off = not network.is_heard(process)
        syncer = member.learner._exchange.state.welcome.incarnation
        self.steps.append(
            Step(process.pid, examples, epoch, rates, began_at, scheduler.now, is_cut_off, is_faulty, syncer)
        )

    def _evaluate(self, member: membership.Membership, model: Marks) -> tuple[float, float] | None:
        num_batches = scheduler.rng.choice([1, 4, 30])
        if not member.has_ended:
            seconds = num_batches * self.step_seconds / 2
            current_process().disturb(seconds)
            num_unmerged = member.learner._exchange.state.unmerged_steps()
            if num_unmerged and seconds + self.step_seconds > IDLE_SECONDS:
                self.held_marks.update(self.marks[-num_unmerged:])
        for _ in range(num_batches):
            scheduler.sleep(self.step_seconds / 2)
            member.heartbeat.beat()
        if self.scenario.nan_chance and scheduler.rng.random() < self.scenario.nan_chance:
            return None  # Both integrations report this for a loss that is not finite.
        loss = self.scenario.held_out(loss_of(model.arrays))
        self._remember("loss", loss, model, member.learner.global_weights)
        self._report(member, self._score(member, model, is_swapped=True))
        return loss, loss

    def _remember(self, kind: str, cost: float, model: Marks, weights: WeightsId) -> None:
        self.job.lowest_costs[kind] = min(self.job.lowest_costs[kind], cost)
        self.job.evaluated.append(Evaluated(cost, weights, bits_of(model.arrays)))

    @property
    def _selects(self) -> bool:
        return self.scenario.ideal_loss is not None and self.scenario.selects_best

    @property
    def _stage(self) -> EvaluationStage:
        data = f"sample {current_process().pid}" if self.scenario.samples_eval_set else "held out"
        return EvaluationStage("distance", greater_is_better=False, eval_data=data, run_length="")

    def _score(self, member: membership.Membership, model: Marks, *, is_swapped: bool) -> Score | None:
        score = current_score(member, loss_of(model.arrays), is_swapped=is_swapped)
        if not self._selects or score.loss is None:
            return None
        value = abs(score.loss - self.scenario.ideal_loss)
        weights = current_weights(member, is_swapped=is_swapped)
        self._remember("metric", value, model, weights)
        return score._replace(metric="distance", value=value, stage=self._stage.name, weights=weights)

    def _report(self, member: membership.Membership, score: Score | None = None) -> None:
        """Offer a candidate for the best model, as a Trainer with a `metric_for_best_model` does."""
        if self._selects:
            latest = score if score and score.model == "local" else None
            report = ScriptEvaluated(latest=latest, best=score, stage=self._stage.name)
            member.learner.reports.report(self._stage.described_in(report))

    def _load(self) -> tuple[Marks, TrainerState]:
        model = Marks(self.scenario)
        if not (checkpoints := self.checkpoints()):
            return model, TrainerState()
        values = torch.frombuffer(bytearray((checkpoints[-1] / "marks").read_bytes()), dtype=torch.float32)
        for tensor, stored in zip(model.marks, values.split(self.scenario.fragment_size), strict=True):
            tensor.data.copy_(stored)
        model.shaped_by[json.loads((checkpoints[-1] / "shaped_by").read_text())] = 1
        return model, TrainerState.load_from_json(checkpoints[-1] / "trainer_state.json")

    def _save(self, member: membership.Membership, model: Marks, state: TrainerState) -> str:
        saved_position(state).update(checkpoint_position(member), marks=list(self.marks))
        path = self.output_dir / f"checkpoint-{state.global_step}"
        path.mkdir(parents=True, exist_ok=True)
        (path / "marks").write_bytes(b"".join(array.tobytes() for array in model.arrays))
        (path / "shaped_by").write_text(json.dumps(model.shaped_by.nonzero().flatten().tolist()))
        (path / "trainer_state.json").write_text(json.dumps(vars(state)))
        for old in self.checkpoints()[:-_SAVE_TOTAL_LIMIT]:
            shutil.rmtree(old)
        return str(path)

    @property
    def _has_own_data(self) -> bool:
        return self._has_second_corpus

    @property
    def _has_second_corpus(self) -> bool:
        return self.scenario.has_second_corpus and self.site == 1

    def _source(self, saved: dict[str, Any]) -> Source:
        return resumed(_describe_data(self.scenario, self._has_second_corpus), saved, self.job.num_epochs)


@lru_cache(2)  # fingerprinting the same data in every process would take a tenth of the time
def _describe_data(scenario: Scenario, is_second_corpus: bool) -> Source:
    def collate(rows: list[dict[str, int]]) -> list[int]:
        examples = [row["id"] for row in rows]
        if scenario.bad_example in examples:
            raise BadExampleError(f"example {scenario.bad_example} is bad")
        return examples

    dataset = _dataset(scenario)
    if is_second_corpus:
        dataset = [{"id": SECOND_CORPUS + example} for example in range(scenario.num_examples // 2)]
    loader = DataLoader(
        dataset, BATCH_SIZE // scenario.accumulation, shuffle=scenario.data == "table", collate_fn=collate
    )
    return source_of(prepare_data_loader(loader), _accelerator(), scenario.accumulation)


def _dataset(scenario: Scenario) -> Any:
    sizes = scenario.file_sizes
    files = [f"{sum(sizes[:index])}-{sum(sizes[: index + 1])}" for index in range(len(sizes))]
    if scenario.data == "files":
        return _stream_of(files, scenario.unreadable_example)
    if scenario.data == "mixture":
        return datasets.interleave_datasets([_stream_of(files[1:]), _stream_of(files[:1])], [0.7, 0.3], seed=0)
    rows = [{"id": example} for example in range(scenario.num_examples)]
    return rows if scenario.data == "table" else _Stream(rows)


def _stream_of(files: list[str], unreadable: int | None = None) -> datasets.IterableDataset:
    info = datasets.DatasetInfo(features=datasets.Features(id=datasets.Value("int64")))
    return datasets.IterableDataset(ExamplesIterable(_read_files, {"files": files, "unreadable": unreadable}), info)


def _read_files(files: list[str], unreadable: int | None) -> Iterator[tuple[int, dict[str, int]]]:
    for name in files:
        for example in range(*map(int, name.split("-"))):
            if example == unreadable:
                raise BadExampleError(f"the file {name} is damaged")
            yield example, {"id": example}


class _Stream(IterableDataset):
    def __init__(self, rows: list[dict[str, int]]) -> None:
        self._rows = rows

    def __iter__(self) -> Iterator[dict[str, int]]:
        return iter(self._rows)
