"""Decides whether a learner divides its device batch, and says so."""

from collections.abc import Callable
from typing import Any, NamedTuple

from accelerate.utils import DistributedType
from torch import Tensor, nn
from torch.utils.data import BatchSampler

from hf_diloco.algorithm.part_sizes import MIN_PART_SIZE
from hf_diloco.core.spans import size_of
from hf_diloco.data.readers.batch import Batch
from hf_diloco.data.sources.source import Source
from hf_diloco.integrations.shared.division.models import (
    compiled_wrappers,
    has_batch_norm,
    has_static_graph,
    has_static_shapes,
    is_trained_per_example,
)
from hf_diloco.integrations.shared.division.probe import Finding, LossProbe
from hf_diloco.integrations.shared.division.weights import PartWeights
from hf_diloco.learner.data.feed import DataFeed
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.uncompiled import uncompiled
from hf_diloco.processes.terminal import show
from hf_diloco.protocol.schedule import StepSpec

_NUM_MEASURED_LOSSES = 2  # A loop may call `backward` once for each of its losses.
_MAX_PROBED_STEPS = 3
_SHARDING_TYPES = (DistributedType.FSDP, DistributedType.DEEPSPEED)
_OVERRIDE = "To divide it anyway, set HF_DILOCO_DIVIDE_BATCH=on."
_REASONS = {
    Finding.COMPARES: "its loss compares the examples of a batch",
    Finding.SUMS: "its loss is a sum instead of a mean",
    Finding.UNKNOWN: "it cannot measure whether its loss compares the examples of a batch",
}


class Verdict(NamedTuple):
    """Whether a learner divides its device batch, and otherwise why not."""

    divides: bool
    reason: str = ""
    is_final: bool = False  # The setting cannot override it.


DIVIDES = Verdict(divides=True)


class BatchDivision:
    """Sets the size of a learner's batches, and weights their losses. All ranks must make the same calls.

    A loss that is not known by its type is measured when the run first asks for less than a batch. The batches stay
    whole until then.

    Args:
        model: The trained model.
        source: The training data, if it is distributed.
        step: The script's step.
        setting: The learner's ``divide_batch``.
        known: What the type of the trainer says about its loss.
        accelerator: The script's accelerator, if it has one.
        gather: Returns a small value of each rank.

    Attributes:
        step: The script's step, with what the training data and the loss say about its division.
    """

    def __init__(
        self,
        model: nn.Module,
        source: Source | None,
        step: StepSpec,
        setting: str,
        *,
        known: Verdict | None,
        accelerator: Any,
        gather: Callable[[Any], list[Any]],
    ) -> None:
        self._model = model
        self._source = source
        self._compiled = compiled_wrappers(model, accelerator)
        is_sharded = getattr(accelerator, "distributed_type", None) in _SHARDING_TYPES
        self._may_differentiate = not (is_sharded or has_static_graph(accelerator))
        self._gather = gather
        self._is_forced = setting == "on"
        is_static = has_static_shapes(self._compiled, accelerator)
        self._verdict = _verdict_by_type(model, source, setting, known, is_static=is_static)
        step = _with_data(step, source)
        if self._verdict is not None and not self._verdict.divides:
            self.step = step._replace(divides_batch=False)
        else:
            # Such a script must first show which batch fits, or how many batches it accumulates.
            is_certain = self._verdict is not None and not step.may_shrink and step.num_by_hand > 0
            self.step = step._replace(divides_batch=is_certain or None)
        self._weights: PartWeights | None = None  # once a batch has been divided
        self._probe: LossProbe | None = None
        self._findings: list[Finding] = []
        self._num_probed_steps = 0
        self._said: set[str] = set()

    def first_share(self, learner: Leader | Follower) -> float:
        """Return the share of the device batch with which to start loading."""
        self._follow_failure(learner)
        return learner.schedule.batch_share * self.step.num_parts if self.step.divides_batch else 1.0

    def follow(
        self, learner: Leader | Follower, feed: DataFeed, step_share: float, num_batches: int, *, is_ready: bool
    ) -> None:
        """Choose the size of the batches that are loaded from now on. Call this once per step.

        Args:
            learner: This rank's learner.
            feed: Its data.
            step_share: The share of the script's step that the learner should train.
            num_batches: The batches of that step, or 1 if none can be left out.
            is_ready: Whether the script has shown the size of its steps.
        """
        self.stop_watching()
        self._follow_failure(learner)
        share = round(step_share * num_batches, 9)
        if self._probe is not None:
            self._collect_findings()
        elif self._verdict is None and (share < 1 or learner.schedule.batch_growth > 1):
            self._probe = LossProbe(self._model, self._compiled, may_differentiate=self._may_differentiate)
        if self.step.divides_batch is None and self._verdict is not None and (is_ready or not self._verdict.divides):
            self._record(learner, self._verdict)
        feed.sizes.follow(share if self.step.divides_batch else 1.0)
        if feed.sizes.has_divided and self._weights is None:
            self._weights = PartWeights(self._model, self._compiled)
        if isinstance(learner, Leader) and learner.has_peers:
            self._say(learner, num_batches)

    @uncompiled
    def measure(self, loss: Any, batch: Batch) -> None:
        """Measure the loss of a batch if that is due. Call this before each backward pass."""
        self.stop_watching()
        if self._probe is None or len(self._findings) == _NUM_MEASURED_LOSSES or not isinstance(loss, Tensor):
            return
        assert self._source is not None
        if size_of(batch.spans) == self._source.batch_size:
            self._findings.append(self._probe.measure(loss, self.step.device_batch))
        if len(self._findings) == _NUM_MEASURED_LOSSES:
            self._probe.close()

    def weighted(self, loss: Any, batch: Batch) -> Any:
        """Return the loss with the weight that its batch has in the whole."""
        return loss if self._weights is None else self._weights.weighted(loss, batch)

    def stop_watching(self) -> None:
        """Stop following the computation of the present loss."""
        if self._probe is not None:
            self._probe.watch.stop()
        if self._weights is not None:
            self._weights.watch.stop()
            self._weights.watch.narrow()

    def close(self) -> None:
        """Remove the hooks from the model. Idempotent."""
        self._close_probe()
        if self._weights is not None:
            self._weights.watch.close()

    def _follow_failure(self, learner: Leader | Follower) -> None:
        """Keep the batch for good if the run has seen the script fail on a part of it."""
        if learner.schedule.keeps_batch and not self._is_forced and self.step.divides_batch is not False:
            self._close_probe()
            self._record(learner, Verdict(divides=False, reason="the script has failed on a part of it"))

    def _record(self, learner: Leader | Follower, verdict: Verdict) -> None:
        self._verdict = verdict
        self.step = self.step._replace(divides_batch=verdict.divides)
        if isinstance(learner, Leader):
            learner.data.record_division(divides_batch=verdict.divides)

    def _close_probe(self) -> None:
        if self._probe is not None:
            self._probe.close()
            self._probe = None

    def _collect_findings(self) -> None:
        self._num_probed_steps += 1
        findings = {finding for own in self._gather(self._findings) for finding in own}
        if findings or self._num_probed_steps == _MAX_PROBED_STEPS:
            self._verdict = self._verdict_of(findings or {Finding.UNKNOWN})
            self._close_probe()

    def _verdict_of(self, findings: set[Finding]) -> Verdict:
        if is_trained_per_example(self._model):
            findings = findings - {Finding.UNKNOWN}
        for finding, reason in _REASONS.items():
            if finding in findings:
                return Verdict(divides=False, reason=reason)
        return DIVIDES

    def _say(self, learner: Leader, num_batches: int) -> None:
        """Say what the learner divides, when the run first asks for that."""
        schedule, verdict = learner.schedule, self._verdict
        needs_batch = round(schedule.batch_share * num_batches, 9) < 1 or schedule.batch_growth > 1
        accumulation = f"divides the script's gradient accumulation of {num_batches} batches"
        if not needs_batch and schedule.batch_share < 1:
            text = f"{accumulation}."
        elif not needs_batch or verdict is None:
            return
        elif verdict.divides:
            batch = f"device batch of {self.step.device_batch} examples"
            text = f"{accumulation}, and its {batch}." if num_batches > 1 else f"divides the script's {batch}."
        else:
            text = f"{accumulation}, but keeps its" if num_batches > 1 else "keeps the script's"
            text += f" device batch, because {verdict.reason}." + ("" if verdict.is_final else f" {_OVERRIDE}")
        if text not in self._said:
            self._said.add(text)
            show(f"[learner {learner.learner_id}] {text}")


def _with_data(step: StepSpec, source: Source | None) -> StepSpec:
    if source is None:
        return step._replace(num_parts=1, device_batch=0)
    step = step._replace(num_examples=source.spec.step_size)
    if _has_groups(source):
        return step._replace(num_parts=1, device_batch=0)
    return step._replace(device_batch=source.batch_size // source.num_ranks)


def _verdict_by_type(
    model: nn.Module, source: Source | None, setting: str, known: Verdict | None, *, is_static: bool
) -> Verdict | None:
    """Return what is known before any training, or None if the loss has to be measured."""
    if source is None:
        return Verdict(divides=False, reason="its data is not distributed", is_final=True)
    if _has_groups(source):
        return Verdict(divides=False, reason="the copies of an example must stay in one step", is_final=True)
    if source.batch_size == source.num_ranks:
        return Verdict(divides=False, reason="that is the smallest unit of its dataloader", is_final=True)
    if source.batch_size <= MIN_PART_SIZE * source.num_ranks:
        return Verdict(divides=False, reason="a part needs at least two examples", is_final=True)
    if known is not None and known.is_final:
        return known
    if setting == "off":
        return Verdict(divides=False, reason="divide_batch is off", is_final=True)
    if setting == "on":
        return DIVIDES
    if source.drop_last:
        return Verdict(divides=False, reason="a script with drop_last may rely on the size of its batches")
    if is_static:
        return Verdict(divides=False, reason="its model is compiled for static shapes")
    if has_batch_norm(model):
        return Verdict(divides=False, reason="its model has batch norm")
    if source.order is not None and not _draws_single_examples(source.order.sampler):
        return Verdict(divides=False, reason="its sampler may choose the examples of a batch together")
    return known


def _has_groups(source: Source) -> bool:
    return source.spec.num_copies > 1 or source.spec.generation_size > 0


def _draws_single_examples(batches: Any) -> bool:
    is_standard = type(batches).__iter__ is BatchSampler.__iter__
    return is_standard and type(batches.sampler).__module__.startswith(("torch.", "accelerate."))
