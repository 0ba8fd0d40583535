"""Gives a Trainer the best checkpoint that its machine can reach, whichever process has saved it.

A restarted learner continues the run without ``resume_from_checkpoint``, or from a checkpoint that is older than its
best one. Trainer would then select a new best model, and ``save_total_limit`` would delete the earlier one.
"""

import contextlib
import logging
import math
import os
import shutil
import weakref
from collections.abc import Callable, Collection, Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, cast

import msgspec
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import SaveStrategy

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import temporarily
from hf_diloco.integrations.shared.position import keep_copy, relation_of
from hf_diloco.integrations.shared.scores import finite, score_at
from hf_diloco.integrations.trainer.saving.checkpoints import is_split_at_load, position_in, saved_position
from hf_diloco.integrations.trainer.saving.directories import KEPT_BEST, checkpoints_in, is_assigned, read_state
from hf_diloco.integrations.trainer.stage import EvaluationStage, metric_name
from hf_diloco.learner.leader import Leader
from hf_diloco.protocol.ancestry import Relation
from hf_diloco.protocol.learner.last_upload import split_into_parts
from hf_diloco.protocol.messages import BestModel, Score, WeightsId
from hf_diloco.storage.files import link_tree
from hf_diloco.storage.migrations.learner_checkpoints import OTHER_PLACES_OF_BEST

logger = logging.getLogger(__name__)

_SCORE = "best_score"
_SHARDING = "sharding"
_MAX_UPLOADS = 3  # over connections that keep breaking


def keeps_best(args: TrainingArguments) -> bool:
    """Return whether the best checkpoint is the script's result, in which case Trainer evaluates the global model."""
    return args.load_best_model_at_end or args.save_strategy == SaveStrategy.BEST


def with_metric(score: Score, args: TrainingArguments, value: Any) -> Score:
    """Add the metric by which Trainer selects its best model."""
    return score._replace(metric=metric_name(args), value=finite(value), greater_is_better=bool(args.greater_is_better))


def metric_cost(args: TrainingArguments, metric: float) -> float:
    """Return a value of that metric with the sign that makes lower values better."""
    return float(-metric if args.greater_is_better else metric)


class BestCheckpoint:
    """Follows the best checkpoint during one ``train()`` call. Call its methods on all ranks.

    Attributes:
        score: The checkpoint's evaluation and absolute path, or None if there is no best checkpoint.
    """

    def __init__(self, trainer: Trainer) -> None:
        self.score: Score | None = None
        self._trainer: Any = weakref.proxy(trainer)
        self._inherited: Path | None = None

    def restore(self, member: Membership, stage: EvaluationStage) -> None:
        """Give Trainer the best checkpoint that any learner has saved in ``output_dir``."""
        args, state = self._trainer.args, self._trainer.state
        # Other nodes may not see the checkpoints, but all ranks must agree on when the model improves.
        found = self._find(member, stage) if args.process_index == 0 else None
        best, first_directory = member.data.gather((found, os.path.abspath(args.output_dir)))[0]
        if best is None:
            return
        path = self._take(member, Path(best.checkpoint), Path(first_directory))
        if self._sharding and not all(member.data.gather(path.exists())):  # The ranks can only load it together.
            logger.warning("%s cannot load the best checkpoint %s, because one of its nodes lacks it.", member, path)
            if self.score is None:
                self._forget()
            return
        self._inherit(best, path)
        # With save_steps > eval_steps, a resumed Trainer may know of a better evaluation that has no checkpoint.
        if finite(state.best_metric) is None or _cost(best) <= _cost(with_metric(best, args, state.best_metric)):
            state.best_metric = best.value
            state.best_global_step = int(path.name.rpartition("-")[2])
        logger.info("%s continues with the best checkpoint %s (%s %g)", member, path, best.metric, best.value)

    def review(self, member: Membership, stage: EvaluationStage) -> None:
        """Search again before Trainer loads the checkpoint, if that is gone or a failed learner had a better one."""
        is_lost, is_outdone = member.data.gather((self._is_lost(), self._better_model(member) is not None))[0]
        if is_lost:
            self._forget()
        if is_lost or is_outdone:
            self.restore(member, stage)

    def give_way_to(self, final: Score) -> None:
        """Keep Trainer from loading the checkpoint if the final model, which has none, is better."""
        if final.value is not None and (self.score is None or _cost(final) < _cost(self.score)):
            self._forget()
            self.score, self._trainer.state.best_metric = final, final.value

    def upload(self, member: Membership, *, is_loaded: bool, ends_selection: bool) -> None:
        """Send the model to the syncer, if it ``is_loaded`` from the best checkpoint of the run and is wanted."""
        reports = member.learner.reports if isinstance(member.learner, Leader) else None
        score = self.score if is_loaded and self.score is not None and self.score.model != "final" else None
        interrupted = member.shutdown.interrupted
        for _ in range(_MAX_UPLOADS):
            wanted = reports.offer_best(score, interrupted, ends_selection=ends_selection) if reports else ()
            if not (wanted := member.data.gather(wanted)[0]):
                return
            logger.info("%s uploads the best model of the run", member)
            if _send(member, wanted, interrupted) is not None:
                return

    def upload_before_exit(self, member: Membership, load: Callable[[], None]) -> None:
        """Load the checkpoint and send it, if the syncer wants it from a learner that is stopped or preempted."""
        reports = member.learner.reports if isinstance(member.learner, Leader) else None
        wanted: tuple[str, ...] = ()
        if (
            reports is not None
            and reports.owes_best
            and self._trainer.state.best_model_checkpoint
            and not self._is_lost()
        ):
            wanted = reports.offer_best(self.score, member.shutdown.is_out_of_time)
        if wanted := member.data.gather(wanted)[0]:
            logger.info("%s uploads the best model of the run", member)
            if self._trainer.state.best_model_checkpoint:
                load()
            _send(member, wanted, member.shutdown.is_out_of_time)

    def to_download(self, member: Membership) -> BestModel | None:
        """Return the run's best model if the script must not continue without it. Only name any other better one."""
        better = self._better_model(member)
        if better and not self._must_load(better, member):
            logger.warning("%s cannot load the best model of the run: %s", member, better.description)
            better = None
        return cast(BestModel | None, member.data.gather(better)[0])

    def _must_load(self, better: BestModel, member: Membership) -> bool:
        args, metric = self._trainer.args, self._trainer.state.best_metric
        # With save_steps > eval_steps, plain training keeps only some models. Several learners must agree on one.
        is_alone = isinstance(member.learner, Leader) and not (member.learner.has_peers and better.digest)
        is_own = is_alone and metric is not None and better.cost == metric_cost(args, metric)
        if is_own or not member.holds_global:  # A run that continues has no result yet.
            return False
        # Without a digest, it is the final model, which this script has evaluated too, or its holder is uploading it.
        is_gone = not (better.is_exact or better.checkpoint)
        return bool(better.digest) or is_gone

    def _better_model(self, member: Membership) -> BestModel | None:
        best = member.learner.reports.best_model if isinstance(member.learner, Leader) else None
        if best is None or (self.score is not None and _cost(self.score) <= best.cost):
            return None
        # Another learner with the same `output_dir` saves its model there by itself.
        own, path = Path(self._trainer.args.output_dir).resolve(), Path(os.path.realpath(best.checkpoint))
        is_of_sibling = path.is_relative_to(own.parent) and not path.is_relative_to(own)
        return None if is_of_sibling and os.path.exists(best.checkpoint) else best

    def _is_lost(self) -> bool:
        if self.score is None or self._inherited is None:
            return not os.path.exists(self._trainer.state.best_model_checkpoint or ".")
        found, _ = _read(self._inherited, self._trainer.args)  # Its first owner may have saved into the linked files.
        return found is None or found.value != self.score.value

    def _forget(self) -> None:
        state = self._trainer.state
        state.best_metric = state.best_global_step = state.best_model_checkpoint = None
        self.score = self._inherited = None

    @property
    def _sharding(self) -> str:
        """Describes how the ranks divide a checkpoint, if they do. Other learners can load it only if they agree."""
        trainer = self._trainer
        if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled or is_split_at_load(trainer.model):
            return f"{trainer.accelerator.distributed_type.value} on {trainer.args.world_size} ranks"
        return ""

    def _take(self, member: Membership, found: Path, first_directory: Path) -> Path:
        """Return this rank's path of a checkpoint that rank 0 has found. Link it if someone else may delete it."""
        args = self._trainer.args
        own, place = Path(args.output_dir), Path(os.path.relpath(found, first_directory))
        if place.parent in (Path(), Path(KEPT_BEST)):
            return own / place
        if not fnmatch(os.path.relpath(found, first_directory.parent), "learner-*"):  # The script resumes from there.
            return found
        source, target = Path(os.path.normpath(own / place)), own / KEPT_BEST / found.name
        if args.local_process_index == 0:
            shutil.rmtree(target, ignore_errors=True)
        member.data.gather(None)
        # Rank 0 goes first, because the nodes may share their storage.
        for has_turn in (args.process_index == 0, args.local_process_index == 0):
            if has_turn and source.exists() and not target.exists():
                try:
                    link_tree(source, target)
                except OSError as error:
                    logger.info(
                        "%s cannot link the best checkpoint %s, and uses it in place: %s", member, source, error
                    )
            member.data.gather(None)
        return source if source.exists() and not target.exists() else target

    @contextlib.contextmanager
    def saving(self, improved: Score | None) -> Iterator[None]:
        """Surround the saving of a checkpoint. ``improved`` is its evaluation, if it will be the new best one."""
        state = self._trainer.state
        best_step = state.best_global_step
        self._move_if_overwritten()
        if improved is not None:
            saved_position(state).update({_SCORE: improved._asdict(), _SHARDING: self._sharding})
        elif self._is_kept_elsewhere(f"checkpoint-{best_step}"):
            best_step = None  # Trainer would derive the old path from the step
        with temporarily(state, "best_global_step", best_step):
            yield
        if improved is not None:
            self._replace(improved)

    def _is_kept_elsewhere(self, name: str) -> bool:
        path, own = self._inherited, Path(self._trainer.args.output_dir)
        return path is not None and path.name == name and os.path.abspath(path.parent) != os.path.abspath(own)

    def _move_if_overwritten(self) -> None:
        args, state = self._trainer.args, self._trainer.state
        target = Path(args.output_dir, f"checkpoint-{state.global_step}")
        if self.score is None or target != self._inherited:
            return
        moved = target.parent / KEPT_BEST / target.name
        if args.should_save and target.exists():
            shutil.rmtree(moved, ignore_errors=True)
            moved.parent.mkdir(parents=True, exist_ok=True)
            target.rename(moved)
        self._trainer.accelerator.wait_for_everyone()
        self._inherit(self.score, moved)

    def _replace(self, improved: Score) -> None:
        """Record a new best checkpoint, and apply ``save_total_limit`` to a previous one that was moved."""
        args, state = self._trainer.args, self._trainer.state
        previous, self._inherited = self._inherited, None
        self.score = improved._replace(checkpoint=os.path.abspath(state.best_model_checkpoint or ""))
        if (
            previous
            and previous.parent == Path(args.output_dir, KEPT_BEST)
            and args.should_save
            and args.save_total_limit
        ):
            shutil.rmtree(previous, ignore_errors=True)

    def _inherit(self, score: Score, path: Path) -> None:
        self._inherited = path
        self.score = score._replace(checkpoint=os.path.abspath(path))
        if path.exists():
            self._trainer.state.best_model_checkpoint = str(path)

    def _find(self, member: Membership, stage: EvaluationStage) -> Score | None:
        """Return the best of the checkpoint that Trainer knows and those of this stage of the run."""
        args, state = self._trainer.args, self._trainer.state
        directory = Path(args.output_dir)
        resumed = [Path(state.best_model_checkpoint)] if state.best_model_checkpoint else []
        own = [*resumed, *_checkpoints_in(directory)]
        siblings = directory.parent.glob("learner-*") if is_assigned(directory.absolute()) else ()
        others = [path for sibling in sorted(siblings) for path in _checkpoints_in(sibling)]
        candidates, of_other_stages = [], []
        for path in dict.fromkeys([*own, *others]):
            score, position = _read(path, args)
            if score is None or (path not in own and position.get(_SHARDING) != self._sharding):
                continue
            is_of_run = position.get("run_key") and relation_of(position, member) is Relation.OWN
            if is_of_run and stage.includes(score, position):
                candidates.append(score._replace(stage=stage.name))
            elif path in resumed and score == with_metric(score, args, score.value):
                # As in plain training, the selection continues. The syncer has never had another run's weights.
                candidates.append(score if is_of_run else score._replace(stage=score.stage or stage.name, weights=None))
            elif is_of_run and path in own:
                of_other_stages.append((score, position))
        if of_other_stages and not any(Path(score.checkpoint) in own for score in candidates):
            _keep_earlier_stage(*max(of_other_stages, key=lambda found: found[0].global_step))
        return min(candidates, key=lambda score: (_cost(score), score.global_step), default=None)


def _send(member: Membership, wanted: Collection[str], interrupted: Callable[[], bool]) -> bool | None:
    """Send the model's tensors. Return whether the syncer has stored them, or None if it has stopped answering."""
    reports = member.learner.reports if isinstance(member.learner, Leader) else None
    sizes = {name: 4 * math.prod(stored.shape) for name, stored in member.parameters.run_tensors().items()}
    for names in split_into_parts(sizes.keys() & wanted, sizes):
        values = member.parameters.read_whole(names)
        is_stored: bool | None = member.data.gather(reports and reports.upload_best(values, interrupted))[0]
        if not is_stored:
            return is_stored
    return True


def _checkpoints_in(directory: Path) -> list[Path]:
    places = (Path(), KEPT_BEST, *OTHER_PLACES_OF_BEST)
    return [path for place in places for path in checkpoints_in(directory / place)]


def _read(checkpoint: Path, args: TrainingArguments) -> tuple[Score | None, dict[str, Any]]:
    """Return the evaluation and the position of a complete checkpoint, if it was the best one when it was saved."""
    state = read_state(checkpoint)
    if checkpoint.name != f"checkpoint-{state.get('best_global_step')}" or finite(state.get("best_metric")) is None:
        return None, {}
    position = position_in(state)
    if _SCORE in position:
        score = Score(**position[_SCORE])
        score = score._replace(weights=msgspec.convert(score.weights, WeightsId | None))
    else:  # a checkpoint from plain training
        score = score_at(position, "global" if keeps_best(args) else "local", None)
        score = with_metric(score, args, state["best_metric"])
    if score.model == "final":  # the run may have been extended since
        score = score._replace(model="global")
    return score._replace(checkpoint=str(checkpoint)), position


def _keep_earlier_stage(score: Score, position: dict[str, Any]) -> None:
    """Keep a best checkpoint out of the selection, because a new stage may evaluate on other data."""
    with contextlib.suppress(OSError):  # a full disk must not prevent the training
        copy = keep_copy(Path(score.checkpoint), position, is_resumed=True)
        logger.warning(
            "The metric or the evaluation set may have changed, so Trainer selects a new best model. The earlier "
            "one is kept in %s. To continue the earlier selection, pass resume_from_checkpoint.",
            copy,
        )


def _cost(score: Score) -> float:
    assert score.value is not None
    return -score.value if score.greater_is_better else score.value
