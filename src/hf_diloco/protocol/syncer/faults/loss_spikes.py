"""Detects a spike of the global model's loss, which shows in the losses of nearly all learners. Performs no I/O.

The usual loss belongs to the data, so a new learner continues the history of an earlier reader of its dataset. If there
is none, or the run does not distribute its data, the learner continues a history whose level matches its own loss.
"""

import math
import statistics
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from itertools import accumulate
from types import MappingProxyType
from typing import NamedTuple

_NUM_RECENT = 16  # losses that are kept out of the usual level, so that a gradual rise does not lift it
_NUM_USUAL, _MIN_USUAL = 64, 8
_NUM_HIGH = 3  # losses in a row
_MIN_DEVIATIONS = 3.0  # in units of the usual distance from the lowest loss so far
_MIN_RISE = 0.2  # both absolute and relative to the usual loss, which may be close to zero
_MIN_RISE_ALONE = 1.0  # relative; without a second opinion, less could be harder data
_MIN_SHARE = 0.75  # of the learners that know their usual loss
# A spike has passed when the median of `_NUM_RECOVERED` losses is within `_RECOVERED_RISE` of the usual loss.
_NUM_RECOVERED = 5
_RECOVERED_RISE = 0.05
_SAME_LEVEL = 0.1  # Losses that are this close, in the unit of `_MIN_RISE`, can share a history.
_PLATEAU_GROWTH = 0.05  # A spike has levelled off when it grows by less than this share of its height.
_MAX_DEPARTED = 64  # The histories of this many absent learners are kept.

# The recent pairs of global step and loss, by learner id.
RecentLosses = dict[int, list[tuple[int, float]]]
# By learner, this is the name of its dataset, which is missing or empty if the run does not distribute its data.
Datasets = Mapping[int, str]
_UNKNOWN: Datasets = MappingProxyType({})


class Spike(NamedTuple):
    """A rise of the training loss."""

    usual_loss: float
    loss: float
    last_usual_step: int  # the last global step at which the loss was at its usual level
    usual_by_learner: Mapping[int, float] = {}
    usual_by_dataset: Mapping[str, float] = {}

    def usual_for(self, learner_id: int, dataset: str) -> float | None:
        """Return the loss that a learner would have without the spike, or None if its dataset was not read then."""
        if self.usual_by_dataset and dataset not in self.usual_by_dataset:
            return None
        return self.usual_by_learner.get(learner_id, self.usual_by_dataset.get(dataset, self.usual_loss))


def _unit(loss: float) -> float:
    return max(abs(loss), 1.0)


def _finite(losses: Mapping[int, float | None]) -> dict[int, float]:
    return {who: loss for who, loss in losses.items() if loss is not None and math.isfinite(loss)}


class _History:
    """The losses of one learner and its predecessors, with their global steps.

    The readers of one dataset have separate histories, because one of them may be faulty or have a harder file.
    """

    def __init__(self, dataset: str, entries: Iterable[tuple[int, float]] = ()) -> None:
        self.dataset = dataset
        self.spike: Spike | None = None
        self._entries: deque[tuple[int, float]] = deque(entries, maxlen=_NUM_USUAL + _NUM_RECENT)
        self.seen_at = self._entries[-1][0] if self._entries else 0  # The latest loss was still current at this step.

    @property
    def first_step(self) -> float:
        return self._entries[0][0] if self._entries else math.inf

    @property
    def is_short(self) -> bool:
        return len(self._entries) < _MIN_USUAL

    @property
    def is_full(self) -> bool:
        return len(self._entries) == self._entries.maxlen

    @property
    def latest(self) -> float:
        return self._entries[-1][1]

    def distance_to(self, loss: float) -> float:
        return abs(self.latest - loss) / _unit(loss)

    def add(self, step: int, loss: float) -> None:
        self.seen_at = step
        if not self._entries or loss != self.latest:  # a learner repeats the mean of several steps
            self._entries.append((step, loss))
            self.spike = self._find_spike(_NUM_HIGH) or self._find_spike(_NUM_RECENT)

    def until(self, step: int) -> list[tuple[int, float]]:
        """Return the entries. The latest loss is dated ``step``, at which it is still the current one."""
        *earlier, (_, latest) = self._entries
        return [*earlier, (step, latest)]

    def has_usual_loss(self, step: int) -> bool:
        """Return whether there were enough losses by a global step to notice a later rise. Old ones are dropped."""
        return self.is_full or sum(at <= step for at, _ in self._entries) >= _MIN_USUAL

    def accept_plateau(self) -> None:
        """Make a spike that has levelled off the usual level. Its rise would count as noise, and hide the next one."""
        recent = list(self._entries)[-_MIN_USUAL:]
        if self.spike is None or recent[0][0] <= self.spike.last_usual_step:
            return
        before = statistics.mean(loss for _, loss in recent[: _MIN_USUAL // 2])
        after = statistics.mean(loss for _, loss in recent[_MIN_USUAL // 2 :])
        if abs(after - before) <= _PLATEAU_GROWTH * (after - self.spike.usual_loss):
            self._entries = deque(recent, maxlen=self._entries.maxlen)
            self.spike = None

    def _find_spike(self, num_recent: int) -> Spike | None:
        losses = [loss for _, loss in self._entries]
        earlier = losses[:-num_recent]
        if len(earlier) < _MIN_USUAL:
            return None
        usual = statistics.median(earlier[-_NUM_RECENT:])
        # Only rises count as noise, because the steep fall at the start of a run would hide a spike.
        rises = [loss - lowest for loss, lowest in zip(earlier, accumulate(earlier, min), strict=True)]
        noise = math.hypot(*rises) / math.sqrt(len(rises))
        if min(losses[-_NUM_HIGH:]) <= usual + max(_MIN_DEVIATIONS * noise, _MIN_RISE * _unit(usual)):
            return None
        return Spike(usual, losses[-1], max(step for step, loss in self._entries if loss <= usual + noise))


class SpikeDetector:
    """Watches the training losses of all learners. It continues from the ``earlier`` ones of :meth:`snapshot`."""

    def __init__(self, earlier: RecentLosses | None = None, datasets: Datasets = _UNKNOWN) -> None:
        self._histories = {who: _History(datasets.get(who, ""), losses) for who, losses in (earlier or {}).items()}
        self._present: dict[int, _History] = {}
        self._is_reported = False

    @property
    def datasets(self) -> dict[int, str]:
        """The datasets of the losses in :meth:`snapshot`."""
        return {who: history.dataset for who, history in self._histories.items()}

    def snapshot(self, step: int) -> RecentLosses:
        """Return the losses to store in a checkpoint, so that a spike is found even if the syncer restarts."""
        return {who: one.until(step if who in self._present else one.seen_at) for who, one in self._histories.items()}

    def add(self, step: int, losses: Mapping[int, float | None], datasets: Datasets = _UNKNOWN) -> Spike | None:
        """Take the latest loss of each connected learner at a global step. Return a spike once, when it is found."""
        if not (known := _finite(losses)):
            return None
        are_all_new = known.keys().isdisjoint(self._histories)
        self._present = {
            who: self._history_for(who, datasets.get(who, ""), loss, are_all_new) for who, loss in known.items()
        }
        for who, history in self._present.items():
            history.add(step, known[who])
            if self._is_reported:
                history.accept_plateau()
        self._histories = self._recently_departed() | self._present
        self._is_reported &= any(history.spike for history in self._present.values())
        spike = None if self._is_reported else self._common_spike()
        self._is_reported |= spike is not None
        return spike

    def _history_for(self, learner_id: int, dataset: str, loss: float, are_all_new: bool) -> _History:
        """Return a learner's history. While that is too short to show a spike, prefer a copy of an older one."""
        own = self._histories.get(learner_id)
        if own is None or own.dataset != dataset:
            own = _History(dataset)
        if not own.is_short:
            return own
        older = [one for one in self._histories.values() if one.first_step < own.first_step]
        same_data = [one for one in older if one.dataset == dataset]
        same_level = [one for one in older if one.distance_to(loss) <= _SAME_LEVEL]
        fitting = same_data if dataset and same_data else same_level
        # If no earlier learner is left to vouch for the model, a higher loss on unknown data may be damage.
        if are_all_new and not fitting:
            fitting = [one for one in same_data if one.latest < loss]
        source = max(fitting, key=lambda one: (one.seen_at, -one.distance_to(loss)), default=None)
        return own if source is None else _History(dataset, source.until(source.seen_at))

    def _recently_departed(self) -> dict[int, _History]:
        """Return the histories of absent learners, except those that describe a much earlier model."""
        since = min((one.first_step for one in self._present.values() if one.is_full), default=0)
        absent = [who for who, one in self._histories.items() if who not in self._present and one.seen_at >= since]
        return {who: self._histories[who] for who in absent[-_MAX_DEPARTED:]}

    def _common_spike(self) -> Spike | None:
        """Return the spike that most of the present learners show, if there is one."""
        spikes = [history.spike for history in self._present.values() if history.spike]
        if not spikes:
            return None
        last_usual_step = min(spike.last_usual_step for spike in spikes)
        calm = [one for one in self._present.values() if not one.spike and one.has_usual_loss(last_usual_step)]
        if len(spikes) < _MIN_SHARE * (len(spikes) + len(calm)):
            return None
        usual = statistics.median(spike.usual_loss for spike in spikes)
        loss = statistics.median(spike.loss for spike in spikes)
        if len(spikes) == 1 and loss < usual + _MIN_RISE_ALONE * abs(usual):
            return None
        usual_by_learner = {who: one.spike.usual_loss for who, one in self._present.items() if one.spike}
        levels = defaultdict(list)
        for who, level in usual_by_learner.items():
            levels[self._present[who].dataset].append(level)
        usual_by_dataset = {dataset: statistics.median(values) for dataset, values in levels.items()}
        return Spike(usual, loss, last_usual_step, usual_by_learner, usual_by_dataset)


class RecoveryDetector:
    """Finds out when the loss is back at its level from before a spike.

    :class:`SpikeDetector` cannot tell, because a lasting rise soon becomes its usual level.
    """

    def __init__(self, spike: Spike) -> None:
        self._spike = spike
        self._rises: deque[float] = deque(maxlen=_NUM_RECOVERED)

    def add(self, losses: Mapping[int, float | None], datasets: Datasets = _UNKNOWN) -> bool:
        """Take the latest loss of each connected learner, and return whether the spike has passed."""
        # Each is compared with its own level, or the departure of a learner with hard data would look like a recovery.
        pairs = [(loss, self._spike.usual_for(who, datasets.get(who, ""))) for who, loss in _finite(losses).items()]
        rises = [loss - usual for loss, usual in pairs if usual is not None]
        if not rises:
            return False
        rise = statistics.median(rises)
        if not self._rises or rise != self._rises[-1]:
            self._rises.append(rise)
        tolerance = _RECOVERED_RISE * _unit(self._spike.usual_loss)
        return len(self._rises) == _NUM_RECOVERED and statistics.median(self._rises) <= tolerance
