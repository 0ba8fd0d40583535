"""Chooses wire formats and merge intervals for a set of links. Runs, `plan` and `doctor` all use :func:`plan_links`.

Precision is cheap to give up and freshness is not (benchmarks/network/worth.py). So the interval grows only when the
smallest format does not fit, and a finer format is used only if it leaves the link idle for most of the interval.

The fastest links set the interval. A learner with a slower upload takes part in fewer merges. Every learner has to
download every merge, so the slowest download that can follow the run determines the format of all downloads. A very
slow one costs the others about 2 % of loss, so the run adapts to it only if such learners add more than that.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from hf_diloco.core.settings import WIRE_FORMATS, SyncerConfig

SMALLEST_FORMAT = "int2"
SMALLEST_FINAL_FORMAT = "int8"  # of the last download, whose rounding error no later merge corrects
_MAX_LOADS = {"bf16": 0.125, "int8": 0.25, "int4": 0.8}  # the part of an interval that a format may occupy a link for
_UPLOAD_LOAD = 0.9
_DOWNLOAD_LOAD = 0.8  # leaves room for a learner that has to catch up
_MIN_ROUND_TRIPS = 1.5  # per interval; with few fragments, a fragment's upload and download cannot overlap
_SIMILAR = 1.5  # a link that needs at most this many times the interval of the fastest ones counts as one of them
_MAX_DOWNLOAD_STRETCH = 1.6  # of the interval, so that a slower link can follow
ORDINARY_DOWNLOAD = 4.0  # in bf16, as a multiple of the interval; the run adapts to this even for one learner
_MIN_SLOW_SHARE = 1 / 3  # of the learners, for the run to adapt to downloads that take longer
_MAX_PARTNER_STRETCH = 8.0  # of the interval, so that the fastest learner does not merge alone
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
        return max(upload / _UPLOAD_LOAD, download / _DOWNLOAD_LOAD, _MIN_ROUND_TRIPS * round_trip)


class Role(Enum):
    """How a learner takes part in merges."""

    AWAITED = "awaited"  # it is asked when a round opens, and the round waits for it
    OCCASIONAL = "occasional"  # it is asked ahead of time, and its update joins the next round after its arrival
    TOO_SLOW = "too slow"  # the same, but its download cannot follow the merges, so its updates are out of date


class UploadPlan(NamedTuple):
    """The choices for one learner."""

    wire_format: str
    interval: float  # steps between two of its updates of a fragment
    role: Role = Role.AWAITED


@dataclass(frozen=True)
class LinkPlan:
    """The choices for a run."""

    download_format: str
    interval: float  # steps between two merges of a fragment, after the frequent early merges
    min_interval: float = 0.0  # the shortest that the links allow, which also limits the early merges
    uploads: Mapping[int, UploadPlan] = field(default_factory=dict)  # by learner
    pace_setters: frozenset[int] = frozenset()  # the learners whose links set the interval
    max_download_steps: float = math.inf  # the `LinkSteps.download` that a link that is too slow has to reach


def relative_size(wire_format: str) -> float:
    """Return the size of a payload relative to bf16."""
    num_values, num_bytes = WIRE_FORMATS[wire_format]
    return num_bytes / num_values / 2


def accepts_late_updates(config: SyncerConfig) -> bool:
    """Return whether an update may join a later round than the one that was open when it was requested."""
    return config.on_arrival == "carry" and config.max_grace_seconds is None


def plan_links(
    config: SyncerConfig,
    links: Mapping[int, LinkSteps],
    previous: LinkPlan | None = None,
    wanted_interval: float | None = None,
    idle: Collection[int] = (),
) -> LinkPlan:
    """Choose the formats and intervals that the settings leave open.

    Args:
        config: The run's settings, with the actual number of fragments.
        links: The link of each learner.
        previous: The plan in effect, whose choices are kept in borderline cases.
        wanted_interval: The interval on unlimited links, which is below ``sync_every`` early in a run.
        idle: The learners that are joining or pausing. They download merges, but cannot set the pace.
    """
    previous = previous or LinkPlan(config.wire_format, config.sync_every)
    if len(links) == len(idle):
        return previous
    # A lone learner gains nothing from frequent merges, and its result should equal plain training.
    is_alone = len(links) == config.expected_learners == 1
    fixed_format = None if config.is_automatic("wire_format") and not is_alone else config.wire_format
    smallest = fixed_format or SMALLEST_FORMAT

    needs = {who: link.interval(smallest, smallest, config.num_fragments) for who, link in links.items()}
    pace_setters = _pace_setters(config, {who: need for who, need in needs.items() if who not in idle}, previous)
    interval = max(config.sync_every, *(needs[who] for who in pace_setters))

    stretch = _MAX_DOWNLOAD_STRETCH * _DOWNLOAD_LOAD if config.is_automatic("sync_every") else 1.0
    max_download_steps = stretch * interval / relative_size(smallest)
    followers = pace_setters | _followers(links, max_download_steps, previous)
    ordinary = pace_setters | _followers(links, ORDINARY_DOWNLOAD * interval, previous)
    num_slow = max(len(followers - ordinary), 1)  # without any, the limit is the one that the first would face
    if not fixed_format and num_slow / (len(ordinary) + num_slow) < _MIN_SLOW_SHARE:
        followers, max_download_steps = ordinary, ORDINARY_DOWNLOAD * interval
    download_steps = max(links[who].download for who in followers)
    interval = max(interval, download_steps * relative_size(smallest) / _DOWNLOAD_LOAD)

    download_format = fixed_format or _finest_format(download_steps / interval, previous.download_format)
    formats = {}
    for who, link in links.items():
        before = previous.uploads[who].wire_format if who in previous.uploads else config.wire_format
        formats[who] = fixed_format or _finest_format(link.upload / interval, before)
        needs[who] = link.interval(formats[who], download_format, config.num_fragments)
    download_interval = download_steps * relative_size(download_format) / _DOWNLOAD_LOAD
    min_interval = max(download_interval, *(needs[who] for who in pace_setters))
    interval = max(config.sync_every, min_interval)

    # A round also waits for a slower link if that costs it no more than the steps that a merge may overlap with.
    upload_steps = {who: link.upload * relative_size(formats[who]) for who, link in links.items()}
    max_upload_steps = max(upload_steps[who] for who in pace_setters) + config.overlap_steps * config.num_fragments
    current_interval = max(wanted_interval or interval, min_interval)
    uploads = {}
    for who in links:
        if who in pace_setters or (needs[who] <= current_interval and upload_steps[who] <= max_upload_steps):
            uploads[who] = UploadPlan(formats[who], interval)
        else:
            role = Role.OCCASIONAL if who in followers else Role.TOO_SLOW
            uploads[who] = UploadPlan(formats[who], interval * math.ceil(needs[who] / interval), role)
    return LinkPlan(download_format, interval, min_interval, uploads, pace_setters, max_download_steps / _HYSTERESIS)


def _pace_setters(config: SyncerConfig, needs: Mapping[int, float], previous: LinkPlan) -> frozenset[int]:
    """Return the learners with the fastest links, given the interval that each needs. They include a quorum."""
    if not accepts_late_updates(config):
        return frozenset(needs)
    ordered = sorted(needs.values())
    reference = ordered[: config.min_quorum][-1]
    second = ordered[:2][-1]
    max_stretch = _MAX_PARTNER_STRETCH * (_HYSTERESIS if len(previous.pace_setters) > 1 else 1.0)
    if config.is_automatic("sync_every") and second <= max_stretch * max(reference, config.sync_every):
        reference = max(reference, second)
    similar = {who for who, need in needs.items() if need <= _SIMILAR * reference}
    borderline = {who for who, need in needs.items() if need <= _SIMILAR * _HYSTERESIS * reference}
    return frozenset(similar | (borderline & previous.pace_setters))


def _followers(links: Mapping[int, LinkSteps], max_download_steps: float, previous: LinkPlan) -> set[int]:
    """Return the learners that can download every merge."""
    followers = set()
    for who, link in links.items():
        was_too_slow = who in previous.uploads and previous.uploads[who].role is Role.TOO_SLOW
        if link.download * (_HYSTERESIS if was_too_slow else 1.0) <= max_download_steps:
            followers.add(who)
    return followers


def _finest_format(bf16_load: float, previous: str) -> str:
    """Return the most precise format for a link that bf16 would occupy for this multiple of the interval."""
    for wire_format, max_load in _MAX_LOADS.items():
        size = relative_size(wire_format)
        margin = _HYSTERESIS if size > relative_size(previous) else 1.0
        if bf16_load * size * margin <= max_load:
            return wire_format
    return SMALLEST_FORMAT
