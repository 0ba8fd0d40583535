"""Chooses wire formats and merge intervals for a set of links. Runs, `plan` and `doctor` all use :func:`plan_links`.

Precision is cheap to give up and freshness is not. So the interval grows only when the smallest format does not fit,
and a finer format is used only if it leaves the link idle for most of the interval. Traffic costs money, so a large
model gets at most 4 bits on any link.

The fastest links set the interval, as long as their learners do about half of the work. A learner with a slower upload
takes part in fewer merges, and one with a slower download lags (see downloads.py). Neither changes the formats or the
interval of the others.
"""

import math
import statistics
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from hf_diloco.core.encodings import has_paper_encodings
from hf_diloco.core.settings import DEFAULTS, WIRE_FORMATS, SyncerConfig
from hf_diloco.protocol.messages import Formats
from hf_diloco.protocol.syncer.disk_policy import LARGE_MODEL_PARAMETERS

SMALLEST_FORMAT = "int2"
PRECISE_FORMAT = "int8"  # the smallest whose rounding error needs no correction
MAX_LOAD = 0.9  # the part of an interval that transfers may occupy a link for
_MAX_LOADS = {"bf16": 0.125, "int8": 0.25, "int4": 0.8}  # the same for choosing a finer format
_MIN_ROUND_TRIPS = 1.5  # per interval; with few fragments, a fragment's upload and download cannot overlap
_SIMILAR = 1.5  # a link that needs at most this many times the interval of the fastest ones counts as one of them
# A link is too slow to help if it needs more than this many merge intervals for one update of the model. Its learner is
# then set aside, unless the caller lists it in `kept`.
MAX_STRETCH = 8.0
# The learners that set the interval do at least this share of the work. It leaves room for noise in an even split.
_MIN_PACE_SHARE = 0.45
_HYSTERESIS = 1.3  # by which a measurement must pass a threshold to undo an earlier choice


class LinkSteps(NamedTuple):
    """The number of steps that a link needs to transfer the whole model in bf16."""

    upload: float = 0.0
    download: float = 0.0

    def interval(self, upload_format: str, download_format: str, num_fragments: int) -> float:
        """Return the shortest merge interval, in steps, at which no transfer waits in a queue."""
        upload = self.upload * relative_size(upload_format)
        download = self.download * relative_size(download_format)
        round_trip = (upload + download) / num_fragments
        return max(upload / MAX_LOAD, download / MAX_LOAD, _MIN_ROUND_TRIPS * round_trip)

    def download_fits(self, size: float, interval: float) -> bool:
        """Return whether this multiple of the model in bf16 can be downloaded once every ``interval`` steps."""
        return self.download * size / MAX_LOAD <= interval


class UploadPlan(NamedTuple):
    """The choices for one learner."""

    wire_format: str
    interval: float  # steps between two of its updates of a fragment
    is_awaited: bool = True  # else it is asked ahead of time, and its update joins the next round after its arrival
    needed_speedup: float | None = None  # of its link, if that is too slow to help


@dataclass(frozen=True)
class LinkPlan:
    """The choices for a run."""

    download_format: str  # of the differences that all learners share unless they lag
    interval: float  # steps between two merges of a fragment, after the frequent early merges
    min_interval: float = 0.0  # the shortest that the links allow, which also limits the early merges
    uploads: Mapping[int, UploadPlan] = field(default_factory=dict)  # by learner
    pace_setters: frozenset[int] = frozenset()  # the learners whose links set the interval


def relative_size(wire_format: str) -> float:
    """Return the size of a payload relative to bf16."""
    num_values, num_bytes = WIRE_FORMATS[wire_format]
    return num_bytes / num_values / 2


def finest_formats(config: SyncerConfig, num_parameters: int) -> Formats:
    """Return the formats that several learners use on unlimited links."""
    if not config.is_automatic("wire_format") or num_parameters < LARGE_MODEL_PARAMETERS:
        return Formats(config.wire_format, config.wire_format)
    if has_paper_encodings(config):  # E3M0 would raise the loss
        return Formats(config.wire_format, PRECISE_FORMAT)
    return Formats("int4", "int4")


def accepts_late_updates(config: SyncerConfig) -> bool:
    """Return whether an update may join a later round than the one that was open when it was requested."""
    return config.on_arrival == "carry" and config.max_grace_seconds is None


def allows_lagging(config: SyncerConfig) -> bool:
    """Return whether a learner may train on an approximation of the global parameters."""
    return accepts_late_updates(config) and config.wire_format != "fp32"


def plan_links(
    config: SyncerConfig,
    links: Mapping[int, LinkSteps],
    previous: LinkPlan | None = None,
    wanted_interval: float | None = None,
    idle: Collection[int] = (),
    *,
    num_parameters: int = 0,
    rates: Mapping[int, float] | None = None,
    kept: Collection[int] = (),
    had_others: bool = False,
) -> LinkPlan:
    """Choose the formats and intervals that the settings leave open.

    Args:
        config: The run's settings, with the actual number of fragments.
        links: The link of each learner.
        previous: The plan in effect, whose choices are kept in borderline cases.
        wanted_interval: The interval on unlimited links, which is below ``sync_every`` early in a run.
        idle: The learners that are joining or pausing. They download merges, but cannot set the pace.
        num_parameters: The number of trainable parameters, which limits the formats.
        rates: The tokens per second of each learner that is not idle. By default, all are equally fast.
        kept: The learners whose work is used however slow their links are.
        had_others: Whether more than one learner has joined the run, even if only one is left.
    """
    previous = previous or LinkPlan(config.wire_format, config.sync_every)
    if len(links) == len(idle):
        return previous
    # A lone learner gains nothing from frequent merges, and its result should equal plain training.
    is_alone = len(links) == config.expected_learners == 1 and not had_others
    fixed_format = None if config.is_automatic("wire_format") and not is_alone else config.wire_format
    smallest = fixed_format or SMALLEST_FORMAT
    finest = finest_formats(config, num_parameters)

    needs = {who: link.interval(smallest, smallest, config.num_fragments) for who, link in links.items()}
    active_needs = {who: need for who, need in needs.items() if who not in idle}
    pace_setters = _pace_setters(config, active_needs, rates or dict.fromkeys(links, 1.0), kept, previous)
    interval = max(config.sync_every, *(needs[who] for who in pace_setters))

    # Each lagging learner costs the syncer a copy, so at least half of the pace setters keep up.
    downloads = [links[who].download for who in pace_setters]
    download_steps = statistics.median_low(downloads) if allows_lagging(config) else max(downloads)
    shared_format = fixed_format or finest_format(download_steps / interval, previous.download_format, finest.download)
    formats = {}
    intervals = {}
    for who, link in links.items():
        before = previous.uploads[who].wire_format if who in previous.uploads else config.wire_format
        # A finer format would fill a longer interval, but the end of the run waits for the last upload.
        formats[who] = fixed_format or finest_format(link.upload / config.sync_every, before, finest.upload)
        own_format = fixed_format or finest_format(link.download / interval, limit=shared_format)
        intervals[who] = link.interval(formats[who], own_format, config.num_fragments)
    min_interval = max(intervals[who] for who in pace_setters)
    interval = max(config.sync_every, min_interval)

    # A round also waits for a slower link if that costs it no more than the steps that a merge may overlap with.
    upload_steps = {who: link.upload * relative_size(formats[who]) for who, link in links.items()}
    max_upload_steps = max(upload_steps[who] for who in pace_setters) + config.overlap_steps * config.num_fragments
    current_interval = max(wanted_interval or interval, min_interval)
    max_interval = MAX_STRETCH * max(interval, DEFAULTS["sync_every"])
    uploads = {}
    for who in links:
        if who in pace_setters or (intervals[who] <= current_interval and upload_steps[who] <= max_upload_steps):
            uploads[who] = UploadPlan(formats[who], interval)
        else:
            speedup = needs[who] / max_interval if needs[who] > max_interval and who not in kept else None
            uploads[who] = UploadPlan(formats[who], interval * math.ceil(intervals[who] / interval), False, speedup)
    return LinkPlan(shared_format, interval, min_interval, uploads, pace_setters)


def _pace_setters(
    config: SyncerConfig,
    needs: Mapping[int, float],
    rates: Mapping[int, float],
    kept: Collection[int],
    previous: LinkPlan,
) -> frozenset[int]:
    """Return the learners that set the interval, given the one that each needs. They include a quorum."""
    if not accepts_late_updates(config):
        return frozenset(needs)
    ordered = sorted(needs, key=lambda who: needs[who])
    reference = needs[ordered[: config.min_quorum][-1]]
    if not config.is_automatic("sync_every"):
        return _similar(needs, reference, previous)

    # The fastest learner waits for the second, because joint merges are better than merges of one learner.
    first, second = ordered[0], ordered[:2][-1]
    margin = _HYSTERESIS if len(previous.pace_setters) > 1 else 1.0
    is_within_reach = needs[second] <= MAX_STRETCH * margin * max(reference, config.sync_every)
    is_peer = second in kept and rates[second] * margin >= _MIN_PACE_SHARE * (rates[first] + rates[second])
    if is_within_reach or is_peer:
        reference = max(reference, needs[second])

    # The late updates of slower links are averaged in, which wastes much of their work. So the interval grows to fit
    # one link after another, until the learners that keep up do about half of the work.
    max_need = MAX_STRETCH * max(reference, config.sync_every)
    used = [who for who in ordered if who in kept or needs[who] <= max_need]
    total_rate = sum(rates[who] for who in used)
    quicker_rate = 0.0
    for who in used:
        margin = _HYSTERESIS if who in previous.pace_setters else 1.0
        if needs[who] > config.sync_every and quicker_rate < _MIN_PACE_SHARE * margin * total_rate:
            reference = max(reference, needs[who])
        quicker_rate += rates[who]
    return _similar(needs, reference, previous)


def _similar(needs: Mapping[int, float], reference: float, previous: LinkPlan) -> frozenset[int]:
    """Return the learners that need an interval of about ``reference`` or less."""
    similar = {who for who, need in needs.items() if need <= _SIMILAR * reference}
    borderline = {who for who, need in needs.items() if need <= _SIMILAR * _HYSTERESIS * reference}
    return frozenset(similar | (borderline & previous.pace_setters))


def finest_format(bf16_load: float, previous: str = "bf16", limit: str = "bf16") -> str:
    """Return the most precise format up to ``limit`` for a link that bf16 would occupy for this many intervals."""
    for wire_format, max_load in _MAX_LOADS.items():
        size = relative_size(wire_format)
        margin = _HYSTERESIS if size > relative_size(previous) else 1.0
        if size <= relative_size(limit) and bf16_load * size * margin <= max_load:
            return wire_format
    return SMALLEST_FORMAT
