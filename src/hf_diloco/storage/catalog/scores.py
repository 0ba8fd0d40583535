"""What a run remembers of its evaluations. Each checkpoint stores this, and the tape has the later changes."""

import math
from collections.abc import Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from hf_diloco.protocol.messages import Score, ScriptEvaluated, WeightsId

# This many evaluation sets of a launch have their own stages, or one for each connected learner if that is more. Any
# further set joins the first stage, because an unseeded sample gives every new process another one.
MIN_SETS = 4
NUM_RECENT = 30
_NUM_WARNINGS = 4
_MAX_WARNING_CHARACTERS = 1000


class ScriptScore(Struct, frozen=True, kw_only=True):
    """An evaluation and its origin. See ``messages.Score`` and ``messages.ScriptEvaluated`` for the fields.

    One for ``--eval-every`` has no ``metric``. It competes by its loss, and its ``value`` is the score by which a
    learner selects ``output_dir/best``.
    """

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
    stand_in: WeightsId | None = None  # The checkpoint that was written for the evaluation has these other weights.

    @property
    def contest(self) -> tuple[str, str]:
        """Identifies the scores with which this one is compared."""
        return self.metric, self.stage

    @property
    def cost(self) -> float:
        """The number that competes, with the sign that makes lower values better. It is NaN if there is none."""
        if self.value is None:
            return math.nan
        if not self.metric:
            return self.loss or 0.0
        return -self.value if self.greater_is_better else self.value

    def is_of(self, other: Score | ScriptScore) -> bool:
        """Return whether two scores are the same result of the same weights, whichever learners have reported them."""
        fields = ("metric", "stage", "value", "weights")
        return all(getattr(self, name) == getattr(other, name) for name in fields)


def periodic_score(
    outer_step: int, loss: float, score: float, digests: Sequence[str], stage: str, weights: WeightsId | None
) -> ScriptScore:
    """Describe an evaluation for ``--eval-every``. Without ``weights``, the ``digests`` identify them."""
    weights = weights or (WeightsId.of_fragments([outer_step], digests) if digests else WeightsId(outer_step))
    return ScriptScore(global_step=outer_step, model="global", loss=loss, value=score, stage=stage, weights=weights)


class CurrentStage(Struct, frozen=True, kw_only=True):
    """A part of a run whose scores are compared. Only a new launch can begin another one for a metric."""

    name: str  # The learner that began it has derived this from its metric and its evaluation set.
    incarnation: int  # This is the last syncer under which a learner has joined the stage.
    others: tuple[str, ...] = ()  # These stages run beside it, for learners with other evaluation sets.
    loads_best: bool = False  # Its scripts end with their best model, which is therefore the result of the run.
    is_open: bool = False  # Such a script may have a score that the run lacks, so its best model is not known yet.

    def deciding_name(self, recent: Sequence[ScriptScore]) -> str:
        """Return the oldest of the stages that was evaluated until the end. The others have missed the later models."""
        completed = {score.stage for score in recent if score.model == "final" or score.stops_training}
        return next((name for name in (self.name, *self.others) if name in completed), self.name)


class Scores(Struct, frozen=True, kw_only=True):
    """The stored part of the ``Catalog``. Only the number of stages makes it grow.

    Attributes:
        entries: The candidates for the best models, oldest first. The catalog removes those that it no longer needs.
        evaluations: The latest results of ``--eval-every``, preceded by the lowest value of each stage.
        recent: The latest evaluations by scripts.
        stages: The current stage of each metric.
        warnings: What the summary repeats about the scripts.
        is_migrating: Whether ``storage/migrations/scores.py`` has yet to give the entries their stand-ins.
    """

    entries: tuple[ScriptScore, ...] = ()
    evaluations: tuple[ScriptScore, ...] = ()
    recent: tuple[ScriptScore, ...] = ()
    stages: dict[str, CurrentStage] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    is_migrating: bool = False

    def lowest_value(self, stage: str) -> ScriptScore | None:
        """Return the result of ``--eval-every`` with the lowest value in a stage. An unknown stage counts for all."""
        of_stage = [one for one in self.evaluations if one.stage in (stage, "") and math.isfinite(one.cost)]
        return min(of_stage, key=lambda one: one.value or 0.0, default=None)

    def loss_of(self, digests: Sequence[str]) -> float | None:
        """Return the loss of the model whose fragments have these digests, if it was the last one evaluated."""
        digest = WeightsId.of_fragments([0], digests).digest
        return next((one.loss for one in self.evaluations[-1:] if one.weights and one.weights.digest == digest), None)

    def stage_after(self, report: ScriptEvaluated, incarnation: int, num_learners: int) -> CurrentStage:
        """Return the current stage of a report's metric. A process that has outlived a syncer is no new launch."""
        current = self.stages.get(report.metric)
        if current is None or report.first_syncer > current.incarnation:
            return CurrentStage(name=report.stage, incarnation=incarnation, loads_best=report.loads_best)
        names = (current.name, *current.others)
        if report.knows_data and report.stage not in names and len(names) < max(MIN_SETS, num_learners):
            current = replace(current, others=(*current.others, report.stage))
        return replace(current, incarnation=incarnation, loads_best=current.loads_best or report.loads_best)

    def with_stage(self, metric: str, stage: CurrentStage) -> Scores:
        """Make a stage the current one of its metric."""
        return replace(self, stages={**self.stages, metric: stage})

    def with_evaluation(self, score: ScriptScore) -> Scores:
        """Add a result of ``--eval-every``, and enter it in its contest."""
        known = (*self.evaluations, score)
        lowest = [one for one in known[:-NUM_RECENT] if one == self.lowest_value(one.stage)]
        return replace(self, evaluations=(*lowest, *known[-NUM_RECENT:])).with_entry(score)

    def with_recent(self, score: ScriptScore) -> Scores:
        """Add a script's latest evaluation, unless a learner has only repeated it."""
        return self if score in self.recent else replace(self, recent=(*self.recent, score)[-NUM_RECENT:])

    def with_warning(self, text: str) -> Scores:
        """Add a warning about a script, unless another process has given the same one."""
        text = text[:_MAX_WARNING_CHARACTERS]
        return self if text in self.warnings else replace(self, warnings=(*self.warnings, text)[-_NUM_WARNINGS:])

    def with_entry(self, score: ScriptScore | None) -> Scores:
        """Enter a finite score in its contest. If it is there already, note where its script has saved the model."""
        if score is None or not math.isfinite(score.cost):
            return self
        entries = list(self.entries)
        # Scores whose stage is unknown join that of a learner which continues their selection.
        unstaged = [one for one in entries if one.contest == (score.metric, "")]
        if not score.metric or any(_is_same(one, score) for one in unstaged):
            entries = [replace(one, stage=score.stage) if one in unstaged else one for one in entries]
        for index, known in enumerate(entries):
            if known.contest == score.contest and _is_same(known, score):
                model = "final" if score.model == "final" else known.model
                located = score if score.checkpoint else known
                entries[index] = replace(located, model=model, weights=known.weights, stand_in=known.stand_in)
                break
        else:
            entries.append(score)
        return replace(self, entries=tuple(entries))

    def rolled_back(self, outer_step: int, at_target: Scores) -> Scores:
        """Forget the models after a step, and enter the earlier scores again that those had beaten."""

        def until_step(*scores: ScriptScore) -> list[ScriptScore]:
            return [one for one in scores if _step_of_model(one) <= outer_step]

        left = Scores(stages=self.stages, warnings=self.warnings)
        for score in until_step(*self.entries):  # Learners set their checkpoints of later steps aside.
            left = left.with_entry(score if score.global_step <= outer_step else replace(score, checkpoint=""))
        for score in until_step(*at_target.entries):  # Scripts may have deleted these checkpoints since.
            left = left.with_entry(replace(score, checkpoint=""))
        for score in until_step(*dict.fromkeys((*at_target.evaluations, *self.evaluations))):
            left = left.with_evaluation(score)
        for score in until_step(*at_target.recent, *self.recent):
            left = left.with_recent(score).with_entry(score)
        return left.continued()

    def continued(self) -> Scores:
        """Return the scores for a run that trains on. No evaluated model is final, and its script may select none."""
        entries, recent = tuple(map(_not_final, self.entries)), tuple(map(_not_final, self.recent))
        stages = {metric: replace(stage, loads_best=False, is_open=False) for metric, stage in self.stages.items()}
        return replace(self, entries=entries, recent=recent, stages=stages)


def _is_same(known: ScriptScore, score: ScriptScore) -> bool:
    # With --eval-every, the final model is evaluated before the learner knows that it is final.
    is_same_step = known.global_step == score.global_step or score.model == "final"
    return is_same_step and known.cost == score.cost and score.weights in (None, known.weights)


def _step_of_model(score: ScriptScore) -> float:
    """Return the step of a score's model, which is evaluated some steps after it was merged."""
    return min([score.global_step, *(one.step for one in (score.weights, score.stand_in) if one)])


def _not_final(score: ScriptScore) -> ScriptScore:
    return replace(score, model="global" if score.model == "final" else score.model, stops_training=False)
