"""Scripts whose result depends on how their run ends: one selects its best model, one diverges, and one is a site."""

import json
import math
from typing import Any

import msgspec
import numpy as np
from transformers import TrainerState

from fault_simulation.problem import loss_of
from fault_simulation.scheduler import scheduler
from fault_simulation.script import Marks, Script
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.trainer.saving.best_checkpoint import BestCheckpoint
from hf_diloco.protocol.messages import EvaluationBegins, Score, ScriptEvaluated, WeightsId


class _Trainer:
    """Has what `BestCheckpoint` reads."""

    def __init__(self) -> None:
        self.state = TrainerState()


class SelectingScript(Script):
    """Evaluates whenever it saves and after its last step, like a Trainer with `load_best_model_at_end`."""

    def _before_join(self, member: Membership) -> None:
        super()._before_join(member)
        member.learner.reports.expects_last_evaluation = True
        self._trainer = _Trainer()
        self._best = BestCheckpoint(self._trainer)
        if (path := self.output_dir / "best.json").exists():
            score = Score(*json.loads(path.read_text()))
            self._select(score._replace(weights=msgspec.convert(score.weights, WeightsId)))

    def _select(self, score: Score) -> None:
        self._best.score, self._trainer.state.best_model_checkpoint = score, score.checkpoint

    def _report(self, member: Membership, score: Score | None = None) -> None:
        best = self._best.score
        if score is None and best is not None and best.model == "final":  # as when Trainer reads a checkpoint
            self._select(best := best._replace(model="global"))
        report = ScriptEvaluated(latest=score, best=best, stage=self._stage.name, loads_best=True)
        member.learner.reports.report(self._stage.described_in(report))

    def _evaluate_and_select(self, member: Membership, model: Marks, *, is_swapped: bool) -> None:
        for _ in range(scheduler.rng.choice([1, 8])):
            scheduler.sleep(self.step_seconds / 2)
            member.heartbeat.beat()
        score = self._score(member, model, is_swapped=is_swapped)
        if self._best.score is None or score.value < self._best.score.value:
            self.output_dir.mkdir(parents=True, exist_ok=True)
            (path := self.output_dir / "best").write_bytes(np.stack(model.arrays).tobytes())
            self._select(score._replace(checkpoint=str(path)))
            (self.output_dir / "best.json").write_text(json.dumps(self._best.score))
        self._report(member, score)

    def _save(self, member: Membership, model: Marks, state: TrainerState) -> str:
        if not member.has_ended and not member.learner.has_failed and math.isfinite(loss_of(model.arrays)):
            if member.has_peers():
                member.learner.reports.send(EvaluationBegins(weights=member.learner.global_weights))
                with member.learner.published():
                    self._evaluate_and_select(member, model, is_swapped=True)
            else:
                self._evaluate_and_select(member, model, is_swapped=False)
        return super()._save(member, model, state)

    def _train(self, member: Membership, model: Marks, state: TrainerState) -> None:
        def load_best() -> None:
            stored = np.frombuffer((self.output_dir / "best").read_bytes(), np.float32)
            for array, values in zip(model.arrays, np.split(stored, len(model.arrays)), strict=True):
                array[:] = values

        first_step = state.global_step
        super()._train(member, model, state)
        if not member.holds_global:
            self._best.upload_before_exit(member, load_best)
            return
        has_trained = state.global_step > first_step
        if has_trained or member.learner.reports.lacks_last_score:
            self._evaluate_and_select(member, model, is_swapped=False)
        if self._best.score is not None:
            load_best()
        self._best.upload(member, is_loaded=self._best.score is not None, ends_selection=has_trained)


class DivergingScript(Script):
    """Writes NaN in every step, once all learners together have taken `num_sound_steps`."""

    num_sound_steps = 12

    def _step(self, member: Membership, model: Marks, examples: list[int], epoch: int) -> None:
        self.num_faulty_steps = int(len(self.steps) >= self.num_sound_steps)
        super()._step(member, model, examples, epoch)


class SiteScript(Script):
    """Counts an epoch of data that only its site has. Every third site has half as much."""

    _has_own_data = True

    @property
    def num_planned_steps(self) -> int:
        return self.job.num_steps // (2 if self.site % 3 == 2 else 1)

    def _own_steps(self, saved: dict[str, Any]) -> int:
        return self.num_planned_steps

    def _next_batches(self, member: Membership) -> Any:
        if member.learner.clock.counted_step < self.num_planned_steps:
            return super()._next_batches(member)
        member.shutdown.finish()
        return None
