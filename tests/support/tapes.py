"""Builds synthetic event tapes for runs that are too large to execute in a test."""

import json
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from hf_diloco.protocol.messages import RoundId, Version
from hf_diloco.storage import events

NUM_FRAGMENTS = 8


class Fault(NamedTuple):
    """A period during which a learner is disconnected or dead. A killed learner returns as a new process."""

    step: int
    learner_id: int
    steps_away: int
    kills: bool


def update(learner_id: int, update_id: str, tokens: int = 1, **fields: Any) -> events.Participant:
    """Return the tape record of a learner update that contains a single step."""
    return events.Participant(learner_id=learner_id, update_id=update_id, steps=1, tokens=tokens, **fields)


def merge_of(*updates: events.Participant, version: tuple[int, int] = (1, 1), **fields: Any) -> events.Round:
    """Return a merge event (for fragment 0 by default)."""
    fields = {"fragment_index": 0, "digest": "", **fields}
    return events.Round(round=RoundId(*version), version=Version(*version), participants=list(updates), **fields)


def many_faults(num_learners: int, num_steps: int) -> list[Fault]:
    """Return one fault for every fifth step, spread across the learners."""
    return [
        Fault(step, learner_id=37 * step % num_learners, steps_away=20 + step % 90, kills=step % 3 > 0)
        for step in range(40, num_steps - 120, 5)
    ]


def write_run(path: Path, num_learners: int, num_steps: int, faults: Sequence[Fault] = ()) -> Path:
    """Write a run directory that contains only the tape."""
    path.mkdir(parents=True, exist_ok=True)
    with (path / "tape.jsonl").open("w") as file:
        file.writelines(f"{json.dumps(line)}\n" for line in lines(num_learners, num_steps, faults))
    return path


def lines(num_learners: int, num_steps: int, faults: Sequence[Fault] = ()) -> Iterator[dict[str, Any]]:
    """Yield the events of a run with one step and one merge per second, starting at second 10."""
    yield {"kind": "start", "seconds": 0.5, "time": 1.8e9, "incarnation": 1}
    yield {"kind": "layout", "seconds": 5, "num_fragments": NUM_FRAGMENTS, "total_steps": num_steps}
    begun = dict.fromkeys(range(num_learners), 0)  # the step at which the learner's process began
    away: dict[int, Fault] = {}
    for one in begun:
        yield {"kind": "join", "seconds": 9.5, "learner_id": one, "incarnation": f"{one}-0"}
    for step in range(1, num_steps + 1):
        now = 10 + step
        for fault in [fault for fault in away.values() if step == fault.step + fault.steps_away]:
            one = away.pop(fault.learner_id).learner_id
            begun[one] = step if fault.kills else begun[one]
            yield {"kind": "join", "seconds": now - 0.5, "learner_id": one, "incarnation": f"{one}-{begun[one]}"}
        for fault in [fault for fault in faults if fault.step == step and fault.learner_id not in away]:
            away[fault.learner_id] = fault
            one = fault.learner_id
            yield {"kind": "leave", "seconds": now - 0.5, "learner_id": one, "reason": "it ended", "for_good": False}
        here = [one for one in begun if one not in away and (one + step) % (7 + one % 5)]
        losses = [2 + 6 * math.exp(-4 * step / num_steps) + 0.3 * math.sin(one + step * (one + 1)) for one in here]
        yield {
            "kind": "round", "seconds": now, "fragment_index": step % NUM_FRAGMENTS, "version": [1, step],
            "round": [1, step], "digest": "", "bytes_received": 1_000_000 * len(here), "bytes_published": 1_000_000,
            "participants": [
                {"learner_id": one, "update_id": f"{one}-{begun[one]}/1.{step}", "steps": 8, "tokens": 800,
                 "tokens_trained": 100 * (step - begun[one]) + 400, "loss": loss}
                for one, loss in zip(here, losses, strict=True)
            ],
        }  # fmt: skip
        if step % 20 == 0:
            yield {
                "kind": "evaluation",
                "seconds": now,
                "learner_id": 0,
                "outer_step": step,
                "loss": losses[0],
                "score": losses[0],
            }
        for one in here:
            yield {
                "kind": "applied",
                "seconds": now + 0.2,
                "learner_id": one,
                "fragment_index": step % NUM_FRAGMENTS,
                "version": [1, step],
            }
    yield {"kind": "finish", "seconds": now + 1, "merges": num_steps, "stopped": False}
