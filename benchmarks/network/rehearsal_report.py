"""Compares a finished rehearsal with its targets (see rehearsal.py).

Trained tokens and the times at which learners were alive come from the training script's own log, and traffic from the
network devices. Merges come from the event tape.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import torch
from rehearsal_train import TOKENS_PER_STEP, blocks
from transformers import AutoModelForCausalLM, AutoTokenizer

from hf_diloco.storage import events
from hf_diloco.storage.status_file import Status, as_status
from hf_diloco.storage.tape import read_events

FASTEST, PREEMPTED, LATE = LEARNERS = range(3)
_NUM_HELD_OUT = 128


@dataclass(frozen=True)
class Forecast:
    """What `plan` said before the run."""

    flags: list[str]
    traffic_bytes: float
    join_seconds: float
    merge_interval: float


@dataclass(frozen=True)
class Observations:
    """What the run's own files do not record."""

    forecast: Forecast
    downloaded_bytes: int  # by the fastest learner
    killed_at: float  # when the preempted process was gone
    notice_link_share: float  # how much of its link's capacity it used during the notice
    late_mbps: float


class Finding(NamedTuple):
    """One line of the report."""

    text: str
    meets_target: bool = True


class Step(NamedTuple):
    """The wall-clock times of one training step."""

    began_at: float
    ended_at: float


def _read_steps(directory: Path, learner: int) -> list[Step]:
    lines = (directory / f"learner-{learner}.steps").read_text().splitlines()
    return [Step(*map(float, line.split())) for line in lines]


def _merging(directory: Path, tape: list[events.Event], status: Status, seen: Observations) -> Iterator[Finding]:
    merges = [event for event in tape if isinstance(event, events.Round)]
    origin = tape[0].time - tape[0].seconds
    steps = [_read_steps(directory, learner) for learner in LEARNERS]
    preempted = [step for step in steps[PREEMPTED] if step.ended_at < seen.killed_at]
    others = [steps[FASTEST], steps[LATE], steps[PREEMPTED][len(preempted) :]]

    updates = [update for merge in merges for update in merge.participants]
    process = next(update.incarnation for update in updates if update.learner_id == PREEMPTED)
    trained = TOKENS_PER_STEP * sum(map(len, steps))
    merged = sum(update.tokens for update in updates) / status.num_fragments
    sent = sum(update.tokens for update in updates if update.incarnation == process) / status.num_fragments
    unsent = TOKENS_PER_STEP * len(preempted) - sent
    yield Finding(f"tokens: {trained:,} trained, {100 * merged / trained:.1f} % merged")
    yield Finding(f"preemption: {unsent:,.0f} tokens unsent, link {100 * seen.notice_link_share:.0f} % busy")
    share = merged / (trained - unsent)
    yield Finding(f"merged apart from those: {100 * share:.1f} %", share >= 0.97)

    def num_alive(at: float) -> int:
        """Count the processes that have completed a step and are still running."""
        return (preempted[0].ended_at < at < seen.killed_at) + sum(one[0].ended_at < at for one in others if one)

    share = len(updates) / sum(max(num_alive(origin + merge.seconds), len(merge.participants)) for merge in merges)
    yield Finding(f"live learners in a merge: {100 * share:.1f} %", share >= 0.9)
    waits = [1 - learner.computing for learner in status.learners if learner.computing is not None]
    yield Finding(f"waits of training threads: at most {100 * max(waits):.2f} %", max(waits) <= 0.01)


def _estimates(tape: list[events.Event], status: Status, seen: Observations) -> Iterator[Finding]:
    joined = next(event for event in tape if isinstance(event, events.Join) and event.learner_id == LATE)
    began = next(event for event in tape if isinstance(event, events.Begin) and LATE in event.learner_ids)
    join_seconds = began.seconds - joined.seconds
    whole_seconds = status.model_bytes * 8 / 1e6 / seen.late_mbps
    yield Finding(f"join: {join_seconds / whole_seconds:.2f} of the time of a download in fp32")
    yield Finding(f"recommended settings: {' '.join(seen.forecast.flags) or 'the defaults'}")
    for name, planned, measured in (
        ("traffic in MB", seen.forecast.traffic_bytes / 1e6, seen.downloaded_bytes / 1e6),
        ("join time in seconds", seen.forecast.join_seconds, join_seconds),
        (
            "merge interval in steps",
            seen.forecast.merge_interval,
            status.outer_step * status.num_fragments / status.merges,
        ),
    ):
        error = planned / measured - 1
        text = f"{name}: planned {planned:,.1f}, measured {measured:,.1f} ({100 * error:+.0f} %)"
        yield Finding(text, abs(error) <= 0.15)


@torch.no_grad()
def _held_out_loss(model_directory: Path, corpus: Path) -> float:
    model = AutoModelForCausalLM.from_pretrained(model_directory, dtype=torch.float32)
    rows = blocks(corpus, "validation", AutoTokenizer.from_pretrained(model_directory)).take(_NUM_HELD_OUT)
    batches = torch.tensor([row["input_ids"] for row in rows]).split(8)
    return statistics.mean(float(model(input_ids=batch, labels=batch).loss) for batch in batches)


def report(directory: Path, seen: Observations) -> bool:
    """Print the figures of a rehearsal, and return whether all meet their targets."""
    tape = list(read_events(directory / "run" / "tape.jsonl"))
    status = as_status(json.loads((directory / "run" / "status.json").read_text()))
    findings = [*_merging(directory, tape, status, seen), *_estimates(tape, status, seen)]
    ours, alone = (_held_out_loss(directory / name, directory / "corpus") for name in ("run/model", "alone"))
    findings.append(
        Finding(f"held-out loss: {ours:.4f}, against {alone:.4f} for the fastest learner alone", ours < alone)
    )
    for finding in findings:
        print(finding.text if finding.meets_target else f"{finding.text}  MISSED")
    return all(finding.meets_target for finding in findings)
