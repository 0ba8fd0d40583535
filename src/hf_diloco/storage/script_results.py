"""What a run remembers of its scripts' own evaluations. The tape has the whole curve."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct, field
from msgspec.structs import replace

from hf_diloco.protocol.messages import WeightsId

_NUM_RECENT = 30
_NUM_WARNINGS = 4
_MAX_WARNING_CHARACTERS = 1000


class ScriptScore(Struct, frozen=True, kw_only=True):
    """An evaluation and its origin. See ``messages.Score`` and ``messages.ScriptEvaluated`` for the fields."""

    learner_id: int = 0
    host: str = ""
    output_dir: str = ""
    global_step: int = 0
    recipe_step: int | None = None
    model: str = "local"
    loss: float | None = None
    metric: str = ""
    value: float | None = None
    greater_is_better: bool = False
    checkpoint: str = ""
    loads_best: bool = False
    stage: str = ""
    weights: WeightsId | None = None
    accuracy: float | None = None
    stops_training: bool = False

    @property
    def cost(self) -> float:
        """The value of the script's metric, with the sign that makes lower values better."""
        value = self.value or 0.0
        return -value if self.greater_is_better else value


class CurrentStage(Struct, frozen=True, kw_only=True):
    """A part of a run whose scores are compared. Only a start of the syncer can begin another one for a metric."""

    name: str  # The learner that began it has derived this from its metric and its evaluation set.
    incarnation: int  # This is the last syncer under which a learner has joined the stage.


class ScriptResults(Struct, frozen=True, kw_only=True):
    """The scripts' evaluations. Only the number of stages makes this record grow.

    Attributes:
        recent: The latest evaluations, in the order of their arrival.
        best: The best checkpoint that a script has saved in each stage, or its best evaluation if it has saved none,
            beginning with the latest stage. Releases before 0.12.0 stored the best checkpoint of each output directory
            instead, beginning with the best.
        best_unsaved: The best evaluation of each stage in which that is better than the saved checkpoint.
        stages: The current stage of each metric.
        warnings: What the summary repeats about the scripts.
    """

    recent: tuple[ScriptScore, ...] = ()
    best: tuple[ScriptScore, ...] = ()
    best_unsaved: tuple[ScriptScore, ...] = ()
    stages: dict[str, CurrentStage] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()

    @property
    def selected(self) -> tuple[ScriptScore, ...]:
        """The best evaluation of each stage, saved or not, beginning with the latest stage."""
        stages = dict.fromkeys(one.stage for one in self.best)
        return tuple(best for stage in stages if (best := self.best_of(stage)))

    @property
    def latest(self) -> ScriptScore | None:
        """The evaluation of the final model if there is one, and otherwise that of the latest step."""
        return max(self.recent, key=lambda one: (one.model == "final", one.global_step), default=None)

    def with_evaluation(self, score: ScriptScore) -> ScriptResults:
        """Add an evaluation, unless a learner has only repeated it after reconnecting."""
        return self if score in self.recent else replace(self, recent=(*self.recent, score)[-_NUM_RECENT:])

    def with_warning(self, text: str) -> ScriptResults:
        """Add a warning about a script, unless another process has given the same one."""
        text = text[:_MAX_WARNING_CHARACTERS]
        return self if text in self.warnings else replace(self, warnings=(*self.warnings, text)[-_NUM_WARNINGS:])

    def with_stage(self, metric: str, stage: CurrentStage) -> ScriptResults:
        """Make a stage the current one of its metric."""
        return replace(self, stages={**self.stages, metric: stage})

    def best_of(self, stage: str) -> ScriptScore | None:
        """Return the best evaluation of a stage, saved or not, if there is one."""
        return next((one for one in (*self.best_unsaved, *self.best) if one.stage == stage), None)

    def with_best(self, score: ScriptScore | None) -> ScriptResults:
        """Make the stage of an evaluation the latest, and the evaluation its best unless an earlier one is as good."""
        if score is None or score.value is None:
            return self
        best = self.best_of(score.stage) or score
        # With --eval-every, the final model is evaluated before the learner knows that it is final.
        is_final = score.model == "final" and best.model != "final" and score.weights == best.weights
        if score.cost < best.cost or (is_final and score.cost == best.cost):
            best = score
        elif _is_same(score, best) and score.weights in (None, best.weights) and score.checkpoint:
            best = replace(score, model=best.model, weights=best.weights)  # A learner has saved or inherited it.
        others = [one for one in self.best if one.stage != score.stage]
        if any(_is_same(score, one) for one in others if not one.stage):  # Those of an earlier release have this stage.
            earlier = self.best_of("") or best
            best = min(best, replace(earlier, stage=score.stage), key=lambda one: one.cost)
            others = [one for one in others if one.stage]
        saved = self._best_saved(best, score)
        unsaved = [one for one in self.best_unsaved if one.stage != score.stage]
        if saved != best:
            unsaved.insert(0, best)
        return replace(self, best=(saved, *others), best_unsaved=tuple(unsaved))

    def _best_saved(self, best: ScriptScore, reported: ScriptScore) -> ScriptScore:
        """Return the best checkpoint that a script has saved in the stage of ``best``, or else that evaluation."""
        # A learner that reports a known checkpoint again may have moved it, so the report goes first.
        known = [best, reported, *(one for one in self.best if one.stage == best.stage)]
        return min((one for one in known if one.checkpoint), key=lambda one: one.cost, default=best)

    def until(self, global_step: int, kept: Collection[WeightsId]) -> ScriptResults:
        """Forget the models that a rollback to ``global_step`` undoes.

        A model is evaluated some steps after it was merged, so the ``kept`` weights stay although their scores are
        later. Their learners set their own checkpoints aside.
        """
        best: list[ScriptScore] = []
        unsaved: list[ScriptScore] = []
        for saved in self.best:
            better = [one for one in self.best_unsaved if one.stage == saved.stage]
            left = [
                one if one.global_step <= global_step else replace(one, checkpoint="")
                for one in (saved, *better)
                if one.global_step <= global_step or one.weights in kept
            ]
            best += left[:1]
            unsaved += left[1:]
        recent = tuple(one for one in self.recent if one.global_step <= global_step)
        return replace(self, recent=recent, best=tuple(best), best_unsaved=tuple(unsaved))

    def continued(self) -> ScriptResults:
        """Return the results for a run that trains on, so that no evaluated model is the final one."""
        return replace(
            self,
            recent=tuple(map(_not_final, self.recent)),
            best=tuple(map(_not_final, self.best)),
            best_unsaved=tuple(map(_not_final, self.best_unsaved)),
        )


def _is_same(first: ScriptScore, second: ScriptScore) -> bool:
    return (first.global_step, first.metric, first.value) == (second.global_step, second.metric, second.value)


def _not_final(score: ScriptScore) -> ScriptScore:
    return replace(score, model="global" if score.model == "final" else score.model, stops_training=False)
