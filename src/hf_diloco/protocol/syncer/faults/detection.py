"""Detects faulty learners by comparing their updates and losses with those of the other learners. Performs no I/O.

An update is added to its round on arrival, before the others are known, so it is examined twice. On arrival, it is
rejected if it is invalid, far larger than any update so far, or from a suspect. When its round closes, it is compared
with the other updates of that round. That makes or clears suspects.

A process that has started mid-run or was reset is on *probation*. Its updates are also compared on arrival, with the
last round of their fragment. A faulty machine thus gains nothing from a new id, and a healthy one is not delayed.

The response escalates. A rejection loses nothing, because the learner's next update includes the same steps. A reset
discards the learner's unmerged steps, whose data is trained again. A learner is excluded if resets do not help.

Steps that are less than about 4 times too large go unnoticed, and so does a fault in half of the learners.

A process that starts mid-run and says that its optimizer is new is allowed more at first. Adam's memory of the large
gradients at the start of a run shortens the other learners' steps. An optimizer that has this memory neither from a
checkpoint nor from the run's summary can take steps that are several times as large. The same holds for the first
readers of a new dataset, whose summary describes other data.

A script may raise its rate or unfreeze layers at some epoch, which its learners reach at different times. Each update
therefore states its rates, and is allowed more if they are higher than those with which it is compared.

The run gives a slow learner a small part of the batch. The noise of a gradient, and with it a step of SGD, grows with
the square root of how much smaller that part is, so such an update is allowed that much more.
"""

import math
import statistics
import sys
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.messages import RoundId, Update, UpdateRefused

_OUTLIER_RATIO = 3.0  # to the norm of the other learners' updates
_OUTLIER_RATIO_NEW_OPTIMIZER = 10.0
_ADAM_MEMORY_STEPS = 1000  # 1 / (1 - beta2) with Trainer's default, after which the usual ratio applies to a new one
_PEAK_RATIO = 10.0  # to the largest norm that was usual at any time
_PEAK_RATIO_ALONE = 100.0  # without a second opinion, only corruption is acted on
_SUSPECT_STRIKES = 2  # outliers, less the normal updates since then
_RESET_STRIKES = 4
_MAX_RESETS = 2
_PROBATION_INTERVALS = 8  # normal updates per fragment that end a probation, and clear earlier resets
_WARM_UP_STEPS = 20  # a new process takes smaller steps for this long, so it is no standard for the others
_CATCH_UP_FACTOR = 4  # times the usual number of steps in an update
_ALONE_INTERVALS = 4  # rounds per fragment without an update, after which a learner is no second opinion
_UNDECIDED_ROUNDS = 8  # in a row, before a warning

_NUM_LOSSES, _MIN_LOSSES = 32, 8
_MIN_NOISE = 0.03  # relative to the learner's usual loss
_ALLOWED_EXCESS, _MAX_EXCESS, _SUSPECT_EXCESS = 1.0, 4.0, 8.0  # in standard deviations: of one loss, and of their sum
_TRIAL_INTERVALS = 2  # rounds per fragment in a first trial
_LOSS_RISE = 0.5  # relative to the expected loss, above which a loss is high
_ALLOWANCE_INTERVALS = 64  # rounds per fragment for which hard data explains high losses, the first time
_LOSS_MARGIN = 0.25  # by which a loss is clearly higher than another


class Verdict(NamedTuple):
    """The decision not to merge an update, what else happens to its learner, and the evidence."""

    action: Literal["reject", "reset", "exclude"]
    reason: str
    discard_reason: DiscardReason = DiscardReason.FAULT

    @property
    def resets(self) -> bool:
        """Whether the learner is reset. An excluded one is too, so that it does not save faulty parameters."""
        return self.action != "reject"

    def message_for(self, update: Update) -> UpdateRefused:
        """Return the message that tells the sender of ``update``."""
        return UpdateRefused(
            round=update.round,
            fragment_index=update.fragment_index,
            reason=self.reason,
            start_over=self.resets,
            discard_reason=self.discard_reason,
        )


class _Size(NamedTuple):
    """The norm of an update, normalized in two ways.

    A norm grows with the number of steps if they point in one direction, and with its square root if they are noise.
    Training is in between, so an update only counts as larger if it is larger by both measures.
    """

    per_step: float
    per_root: float

    def ratio(self, *others: _Size) -> float:
        """Return how many times larger this size is than the largest of ``others``, or 0 if they are all zero."""
        per_step, per_root = map(max, zip(*others, strict=True))
        return min(self.per_step / per_step, self.per_root / per_root) if per_step and per_root else 0.0


def _median(sizes: Sequence[_Size]) -> _Size:
    # The upper median: it takes a majority of smaller updates to make an outlier.
    return _Size(*map(statistics.median_high, zip(*sizes, strict=True)))


class _Standard(NamedTuple):
    """What was usual in one round."""

    sizes: list[_Size]
    witness_ids: set[int]
    # An update after a long absence includes steps from an earlier phase of training, which may have moved further.
    max_steps: int
    rate: float
    step_examples: float

    def evidence_against(self, sample: _Sample) -> str:
        """Return why an update is an outlier, or an empty string."""
        ratio = sample.size.ratio(*self.sizes)
        if ratio <= sample.allowed_ratio(self.rate, self.step_examples) or sample.update.steps > self.max_steps:
            return ""
        return f"its updates are {ratio:.1f} times as large as those of the other learners"


def _plus(loss: float, fraction: float) -> float:
    return loss + fraction * abs(loss)


class _Peers(NamedTuple):
    """What the losses of all learners say about the global model and the data."""

    loss: float  # the median of their latest losses
    rise: float  # the median of how far those are above their usual ones
    explained: float  # the furthest that data has recently put a learner above that median


class _Allowance:
    """How far above its peers a loss may be, because a trial has shown that the data can cause that.

    It also hides a diverging learner, so it expires. Each later one lasts twice as long, so that a dataset with many
    hard stretches causes few trials.
    """

    def __init__(self, num_rounds: int) -> None:
        self.gap = 0.0
        self._num_rounds = num_rounds
        self._last_round = 0

    def grant(self, gap: float, round_number: int) -> None:
        if gap > self.gap:
            self.gap, self._last_round = gap, round_number + self._num_rounds

    def expire(self, round_number: int) -> None:
        if self.gap and round_number > self._last_round:
            self.gap, self._num_rounds = 0.0, 2 * self._num_rounds


@dataclass
class _Trial:
    """A period in which a learner's updates are rejected, to find out why its loss rose."""

    num_intervals: int = _TRIAL_INTERVALS
    num_rounds: int = 0  # so far
    high: list[float] = field(default_factory=list)  # the losses since the first high one
    has_diverged: bool = False
    halfway: float = 0.0  # between the expected loss and the highest one
    before: _Trial | None = None  # the trial that ended in a reset, until it is known whether that lowered the loss
    has_reported: bool = False  # a loss since that reset


class _Losses:
    """The training losses of one learner. Learners may read different data, so each has its own level and noise.

    Merges keep pulling a diverging learner back, so its loss is only slightly too high, as it would be on harder data.
    A cumulative sum (CUSUM) of the excess finds such a rise, and a trial finds the cause. A learner whose updates are
    rejected keeps its own changes, which make a diverging loss much worse. It is then reset and tried again. A rise
    that stays moderate, ends by itself or outlasts the reset is the data's, and is allowed for all for a while.
    """

    def __init__(self) -> None:
        self.latest: float | None = None
        self.usual: float | None = None  # the median before the current rise, once there are enough values
        self.explained = 0.0  # the gap to the peers that the last comparison has attributed to the data
        self.trial: _Trial | None = None
        self._is_new = False
        self._history: deque[float] = deque(maxlen=_NUM_LOSSES)
        self._rising: deque[float] = deque(maxlen=_NUM_LOSSES)  # the values of the current rise
        self._gap = 0.0  # the furthest that those were above the peers
        self._noise = self._sum = 0.0

    def start_from(self, other: _Losses) -> None:
        """Take the usual level of a learner with the same data, so that a fault from the first step on stands out."""
        self._history.extend(other._history)
        self._accept()

    def report(self, loss: float | None) -> None:
        if loss is not None and loss != self.latest:  # a learner repeats the mean of several steps
            self.latest, self._is_new = loss, True

    def on_reset(self) -> None:
        last = self.trial
        # Trials get longer, so that stretches of hard data do not keep ending just when the learner is reset.
        self.trial = _Trial(last.num_intervals + 1, before=last) if last and last.has_diverged else None
        self._rising.clear()
        self._sum = self._gap = 0.0

    def compare(self, peers: _Peers, num_fragments: int) -> bool:
        """Examine the latest loss after a round. Return whether the last reset should not count against the learner."""
        is_excused = False
        self.explained = 0.0
        if self._is_new and self.latest is not None:
            self._is_new = False
            if self.trial and self.trial.before:
                is_excused = self._check_reset(self.trial, self.latest, peers)
            else:
                self._add(self.latest, peers, num_fragments)
        if trial := self.trial:
            trial.num_rounds += 1
            if trial.num_rounds > trial.num_intervals * num_fragments:
                trial.has_diverged = bool(trial.high)
                if not trial.has_diverged:
                    self._accept()
        return is_excused

    def _add(self, loss: float, peers: _Peers, num_fragments: int) -> None:
        self._rising.append(loss)
        self._gap = max(self._gap, loss - peers.loss)
        if self.usual is None:
            self._accept()
            return
        ordinary = max(self.usual + max(peers.rise, 0.0), peers.loss)
        expected = max(ordinary, peers.loss + peers.explained)
        trial = self.trial
        if trial is None:
            excess = min((loss - expected) / self._noise, _MAX_EXCESS)  # one outlier is not a rise
            self._sum += excess - _ALLOWED_EXCESS
            if self._sum >= _SUSPECT_EXCESS:
                self.trial = _Trial()
            elif self._sum <= 0:
                if loss > ordinary + _MAX_EXCESS / 2 * self._noise:
                    self._rising.pop()  # only the allowance covers it, so it must still stand out when that expires
                self._accept()
        elif trial.high and loss < trial.halfway:
            self._accept()
        # In the first interval, the updates that were merged before the trial still pull the learner back.
        elif trial.high or (trial.num_rounds > num_fragments and loss > _plus(expected, _LOSS_RISE)):
            trial.high.append(loss)
            trial.halfway = (expected + max(trial.high)) / 2

    def _check_reset(self, trial: _Trial, loss: float, peers: _Peers) -> bool:
        if not trial.has_reported:  # the first value may include steps from before the reset
            trial.has_reported = True
            return False
        before, trial.before = trial.before, None
        assert before is not None
        has_helped = loss < before.halfway
        if has_helped and before.high[-1] > _plus(before.high[0], _LOSS_MARGIN):
            return False
        # A loss that was high but did not grow may be hard data that ended by chance. This trial decides.
        self._gap = max(loss, *before.high) - peers.loss
        if not has_helped:  # the global parameters do no better on this data
            self._accept()
        return True

    def _accept(self) -> None:
        """Count the values of the current rise as usual, and end its trial."""
        if self.trial:
            self.explained = self._gap
        self._history.extend(self._rising)
        self._rising.clear()
        self._sum, self._gap, self.trial = 0.0, 0.0, None
        if (count := len(self._history)) >= _MIN_LOSSES:
            self.usual = statistics.median(self._history)
            spread = math.dist(self._history, [self.usual] * count) / math.sqrt(count)
            self._noise = max(spread, _MIN_NOISE * abs(self.usual), sys.float_info.epsilon)


@dataclass
class _Record:
    """The evidence against one learner process."""

    incarnation: str
    started_mid_run: bool
    dataset: str
    is_first_reader: bool = True  # When it started, no learner had a usual loss on its dataset.
    losses: _Losses = field(default_factory=_Losses)
    seen_in: int = 0  # the number of closed rounds at its last update
    num_strikes: int = 0
    struck_at: int | None = None  # the inner step of the last strike
    reason: str = ""
    num_resets: int = 0
    num_normal: int = 0  # updates since the last reset
    invalid_since: int | None = None  # the inner step of the first invalid update after a normal interval
    reset_at: int | None = None  # the inner step of the update that caused it
    outdated: set[int] = field(default_factory=set)  # fragments that have since sent steps from before it


class _Sample(NamedTuple):
    learner_id: int
    record: _Record
    update: Update
    norm: float
    has_new_data: bool

    @property
    def size(self) -> _Size:
        return _Size(self.norm / self.update.steps, self.norm / self.update.steps**0.5)

    @property
    def first_step(self) -> int:
        return _first_step(self.update)

    @property
    def outlier_ratio(self) -> float:
        if not self.record.started_mid_run or self.first_step >= _ADAM_MEMORY_STEPS:
            return _OUTLIER_RATIO
        # The other learners' optimizers may be stalled, so only the largest norm that was ever usual sets a limit.
        if self.update.found_summary_inflated:
            return math.inf
        return _OUTLIER_RATIO_NEW_OPTIMIZER if self.update.has_new_optimizer or self.has_new_data else _OUTLIER_RATIO

    @property
    def step_examples(self) -> float:
        """The examples of its average step, or 0 if they are unknown."""
        return self.update.examples / self.update.steps

    def allowed_ratio(self, rate: float, step_examples: float) -> float:
        """Return how many times larger the update may be than one that was trained with this rate and batch."""
        # Adam's steps grow by more than the rate, because a layer that has hardly trained has consistent gradients.
        return self.outlier_ratio * self.rise_over(rate) ** 2 * self.noise_over(step_examples)

    def noise_over(self, step_examples: float) -> float:
        return math.sqrt(max(step_examples / self.step_examples, 1.0)) if self.step_examples else 1.0

    def rise_over(self, rate: float) -> float:
        return max(self.update.max_rate / rate, 1.0)


def _first_step(update: Update) -> int:
    return max(update.at_step - update.steps, 0)


class FaultDetector:
    """Decides which updates are merged, and which learners are reset or excluded."""

    def __init__(self, num_fragments: int, sync_every: int) -> None:
        self._sync_every = sync_every
        self._records: dict[int, _Record] = {}
        self._open: dict[RoundId, dict[int, _Sample]] = {}
        self._levels: dict[int, _Size] = {}  # by fragment, the usual size in its last round
        self._standards: dict[int, _Standard] = {}  # by fragment, for the learners on probation
        self._peaks: list[list[float]] = [[] for _ in range(num_fragments)]  # its two largest usual norms per step
        self._peak_rates: dict[int, float] = {}  # by fragment, the highest rate that those norms are known to cover
        self._step_examples: dict[int, float] = {}  # by fragment, the usual batch in its last round
        self._healthy: set[int] = set()  # the learners of the last round against which nothing is known
        self._allowance = _Allowance(_ALLOWANCE_INTERVALS * num_fragments)
        self._num_rounds = self._num_undecided = 0

    @property
    def norms(self) -> list[list[float]]:
        """The largest usual norms per inner step, by fragment, to store in a checkpoint."""
        return [list(peaks) for peaks in self._peaks]

    def restore(self, *earlier: Sequence[Sequence[float]]) -> None:
        """Load saved :attr:`norms`, so that a restarted syncer still recognizes an update that is too large."""
        for norms in earlier:
            for index, given in enumerate(norms[: len(self._peaks)]):
                self._add_peaks(index, given)

    def forget(self, learner_id: int) -> None:
        """Drop the evidence about a learner that has left."""
        self._records.pop(learner_id, None)
        self._healthy.discard(learner_id)

    def is_on_probation(self, learner_id: int) -> bool:
        """Return whether a learner has sent few normal updates since it joined or was reset, and is not on trial."""
        if (record := self._records.get(learner_id)) is None or record.losses.trial:
            return False
        is_unproven = record.started_mid_run or record.reset_at is not None
        return is_unproven and record.num_normal < _PROBATION_INTERVALS * len(self._peaks)

    def classify(
        self,
        learner_id: int,
        update: Update,
        norm: float,
        *,
        loss: float | None,
        problem: str | None = None,
        dataset: str = "",
    ) -> Verdict | None:
        """Examine an update with at least one step, and return ``None`` if it may be merged.

        Args:
            learner_id: The sender.
            update: The update.
            norm: The norm of its pseudogradient.
            loss: The sender's latest training loss.
            problem: Why the payload is invalid, if it is.
            dataset: The name of the sender's dataset, or an empty string if the run does not distribute its data.
        """
        record = self._record_for(learner_id, update, dataset)
        record.seen_in = self._num_rounds
        has_new_data = record.is_first_reader and any(other.dataset != dataset for other in self._records.values())
        sample = _Sample(learner_id, record, update, norm, has_new_data)
        if record.reset_at is not None and sample.first_step < record.reset_at:
            # Each fragment can have one update in flight. A second one shows that the order to reset was lost.
            if update.fragment_index in record.outdated:
                return self._reset(sample)
            record.outdated.add(update.fragment_index)
            return Verdict("reject", record.reason)
        is_lasting = True
        if problem:
            record.reason = f"its update is invalid ({problem})"
            if record.invalid_since is None or record.num_normal >= len(self._peaks):
                record.invalid_since = update.at_step
            # Bad examples also cause NaN, which never reaches the global model. So there is time to get past them.
            is_lasting = update.at_step >= record.invalid_since + _PROBATION_INTERVALS * self._sync_every
        if problem or record.num_strikes >= _RESET_STRIKES:
            if record.num_resets >= _MAX_RESETS and is_lasting and self._healthy - {learner_id}:
                return Verdict("exclude", f"{record.reason}, and {record.num_resets} resets did not help")
            record.num_resets += 1
            return self._reset(sample)
        record.losses.report(loss)
        self._open.setdefault(update.round, {})[learner_id] = sample
        is_suspect = record.num_strikes >= _SUSPECT_STRIKES or record.losses.trial
        reason = self._above_peak(sample) or (record.reason if is_suspect else self._above_last_round(sample))
        return Verdict("reject", reason) if reason else None

    def _record_for(self, learner_id: int, update: Update, dataset: str) -> _Record:
        """Return the record of the process that sent an update, which begins with its first one."""
        incarnation = update.update_id.partition("/")[0]
        record = self._records.get(learner_id)
        if record is not None and record.incarnation == incarnation:
            return record
        num_missed_steps = update.anchor.outer_step - _first_step(update)
        record = _Record(incarnation, started_mid_run=num_missed_steps > _WARM_UP_STEPS, dataset=dataset)
        readers = [one for one in self._active() if one.dataset == dataset and one.losses.usual is not None]
        if dataset and readers:
            record.is_first_reader = False
            record.losses.start_from(max(readers, key=lambda one: one.num_normal).losses)
        self._records[learner_id] = record
        return record

    def _above_last_round(self, sample: _Sample) -> str:
        """Return the evidence if a learner on probation has sent an outlier, or an empty string."""
        standard = self._standards.get(sample.update.fragment_index)
        if standard is None or standard.witness_ids == {sample.learner_id}:
            return ""
        return standard.evidence_against(sample) if self.is_on_probation(sample.learner_id) else ""

    def _reset(self, sample: _Sample) -> Verdict:
        record = sample.record
        record.reset_at = sample.update.at_step
        record.outdated = {sample.update.fragment_index}
        record.num_strikes = _SUSPECT_STRIKES  # it is merged again after one normal update
        record.num_normal = 0
        record.losses.on_reset()
        self._healthy.discard(sample.learner_id)
        return Verdict("reset", record.reason)

    def close(self, round_id: RoundId) -> tuple[int, int] | None:
        """Compare the updates of a round that was merged or discarded.

        Returns:
            Two learners, the one with the larger updates first, if they keep disagreeing and neither can be blamed.
        """
        by_learner = self._open.pop(round_id, {})
        if not by_learner:
            return None
        self._num_rounds += 1
        index = next(iter(by_learner.values())).update.fragment_index
        for other, late in list(self._open.items()):  # updates that were requested for another round
            if next(iter(late.values())).update.fragment_index == index:
                by_learner = self._open.pop(other) | by_learner
        received = by_learner.values()
        samples = [one for one in received if one.first_step >= (one.record.reset_at or 0)]
        if not samples:
            return None
        min_first_step = min(_WARM_UP_STEPS, max(one.first_step for one in samples) // 2)
        witnesses = [one for one in samples if one.first_step >= min_first_step]
        undecided = None
        if len(witnesses) == 2:
            witnesses, undecided = self._compare_pair(index, witnesses)
        self._compare_norms(index, samples, witnesses, keeps_level=undecided is not None)
        self._compare_losses(samples)
        self._healthy = {one.learner_id for one in samples if not (one.record.num_strikes or one.record.num_resets)}
        self._num_undecided = self._num_undecided + 1 if undecided else 0
        return undecided if self._num_undecided == _UNDECIDED_ROUNDS else None

    def _compare_pair(self, index: int, pair: list[_Sample]) -> tuple[list[_Sample], tuple[int, int] | None]:
        """Break a tie with the history and the losses. Return the trusted updates, and the learners if undecided."""
        low, high = sorted(pair, key=lambda one: one.size.per_root)
        if high.size.ratio(low.size) <= high.allowed_ratio(low.update.min_rate, low.step_examples):
            return pair, None
        before = self._levels.get(index)
        has_grown = before and before.ratio(low.size) <= _OUTLIER_RATIO < high.size.ratio(before)
        low_loss, high_loss = low.record.losses.latest, high.record.losses.latest
        is_worse = low_loss is not None and high_loss is not None and high_loss > _plus(low_loss, _LOSS_MARGIN)
        has_jumped = self._above_peak(high) and not self._above_peak(low)
        if has_grown or has_jumped or is_worse or high.record.num_resets > low.record.num_resets:
            return [low], None
        return pair, (high.learner_id, low.learner_id)

    def _compare_norms(
        self, index: int, samples: list[_Sample], witnesses: list[_Sample], *, keeps_level: bool
    ) -> None:
        level = _median([one.size for one in witnesses])
        # The previous level covers a falling learning rate. The other fragments cover parameters that only one
        # learner's data trains, such as rare embeddings or experts.
        sizes = [level, self._levels.get(index, level), _median([level, *self._levels.values()])]
        max_steps = _CATCH_UP_FACTOR * max(self._sync_every, statistics.median_low(one.update.steps for one in samples))
        rate = statistics.median_high(one.update.min_rate for one in witnesses)
        step_examples = statistics.median_high(one.step_examples for one in witnesses)
        standard = _Standard(sizes, {one.learner_id for one in witnesses}, max_steps, rate, step_examples)
        first = witnesses[0]
        was_just_reset = first.record.num_resets and first.record.num_normal < len(self._peaks)
        # A jump is a change of the training itself if learners agree on it, or if a lone one repeats it after a reset.
        if len(witnesses) > 1 or not self._above_peak(first) or (was_just_reset and self._is_alone(first.record)):
            self._add_peaks(index, [statistics.median_high(map(self._norm_per_step, witnesses))])
            self._peak_rates[index] = max(self._peak_rates.get(index, 0.0), rate)
            self._step_examples[index] = step_examples
            if not keeps_level:
                self._levels[index] = level
            self._renew_standard(index, standard, witnesses)
        for sample in samples:
            record = sample.record
            if reason := self._above_peak(sample):
                record.num_strikes, record.reason = _RESET_STRIKES, reason
            elif reason := standard.evidence_against(sample):
                # Early in a run every fragment is merged at each step, and one step is only one piece of evidence.
                if sample.update.at_step != record.struck_at or record.num_strikes >= _SUSPECT_STRIKES:
                    record.num_strikes += 1
                record.struck_at = sample.update.at_step
                record.reason = reason
            elif record.num_strikes < _RESET_STRIKES:
                record.num_strikes = max(record.num_strikes - 1, 0)
                record.num_normal += not record.losses.trial
                if record.num_normal >= _PROBATION_INTERVALS * len(self._peaks):
                    record.num_resets = 0

    def _renew_standard(self, index: int, standard: _Standard, witnesses: list[_Sample]) -> None:
        """Keep a round's standard for the next one. Learners that warm up can only raise it, and must agree on that."""
        before = self._standards.get(index)
        have_grown = before and all(one.size.ratio(*before.sizes) > 1 for one in witnesses)
        is_agreed = len(witnesses) > 1 or self._is_alone(witnesses[0].record)
        if (have_grown and is_agreed) or all(one.first_step >= _WARM_UP_STEPS for one in witnesses):
            self._standards[index] = standard

    def _compare_losses(self, samples: list[_Sample]) -> None:
        active = [(one.losses.latest, one.losses.usual) for one in self._active() if one.losses.latest is not None]
        if not active:
            return
        self._allowance.expire(self._num_rounds)
        # The lower median: it takes a majority of higher losses to blame the global model.
        peers = _Peers(
            loss=statistics.median_low(latest for latest, _ in active),
            rise=statistics.median_low([latest - usual for latest, usual in active if usual is not None] or [0.0]),
            explained=self._allowance.gap,
        )
        for record in (sample.record for sample in samples):
            losses = record.losses
            if losses.compare(peers, len(self._peaks)):
                record.num_resets = max(record.num_resets - 1, 0)
            self._allowance.grant(losses.explained, self._num_rounds)
            if losses.trial and not losses.trial.before:
                record.reason = (
                    f"its loss rose from {losses.usual:.3g} to {losses.latest:.3g}, while that of the other learners "
                    f"is {peers.loss:.3g}"
                )
                if losses.trial.has_diverged:
                    record.num_strikes = _RESET_STRIKES

    def _active(self) -> list[_Record]:
        """Return the records of the learners that have sent an update recently."""
        since = self._num_rounds - _ALONE_INTERVALS * len(self._peaks)
        return [record for record in self._records.values() if record.seen_in >= since]

    def _is_alone(self, record: _Record) -> bool:
        return all(other is record for other in self._active())

    def _norm_per_step(self, sample: _Sample) -> float:
        # A short update moves further per step than a whole interval does, but cannot do more harm.
        return sample.norm / max(sample.update.steps, self._sync_every)

    def _add_peaks(self, index: int, norms: Sequence[float]) -> None:
        self._peaks[index] = sorted([*self._peaks[index], *filter(None, norms)])[-2:]

    def _above_peak(self, sample: _Sample) -> str:
        """Return the evidence if an update is far larger than any that was ever usual, or an empty string."""
        index = sample.update.fragment_index
        if len(self._peaks[index]) < 2:
            return ""
        ratio = self._norm_per_step(sample) / max(peaks[-1] for peaks in self._peaks if peaks)
        if index in self._peak_rates:
            ratio /= sample.rise_over(self._peak_rates[index])
        ratio /= sample.noise_over(self._step_examples.get(index, 0.0))
        if ratio <= _PEAK_RATIO or (ratio <= _PEAK_RATIO_ALONE and self._is_alone(sample.record)):
            return ""
        return f"its update of fragment {index} is at least {ratio:.3g} times the usual size"
