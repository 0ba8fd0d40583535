"""A run's status in words and numbers. Nothing of rich that draws: `hf-diloco status` is to answer at once."""

from __future__ import annotations

import datetime
import math
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.filesize import decimal

_MOST_NAMES = 4
_FEWEST_MERGES = 3  # of each fragment; with fewer, two learners are as good as one (docs/quality.md)
_BARS = "▁▂▃▄▅▆▇█"


def plain_lines(status: Mapping[str, Any]) -> list[str]:
    """All of it: one line for the run, one for each learner."""
    run = [f"{word(status.get('state'))}{start_gate(status)}", steps_line(status), merges_line(status)]
    lines = [" · ".join(part for part in (*run, network_line(status), evaluation_line(status)) if part)]
    for learner in learners(status):
        row, said = cells(learner), note(learner)
        lines.append(
            f"  learner {row['learner']}: {row['state']}, step {row['step']}, loss {row['loss']}, "
            f"{row['tokens/s']} tokens/s, {tokens(learner)}{said and f', {said}'}"
        )
    return lines


def steps_line(status: Mapping[str, Any]) -> str:
    """How far the run is, and for how long it goes on."""
    seconds = number(status.get("ends_in_seconds"))
    left = (
        f" · {datetime.timedelta(seconds=round(seconds))} left" if seconds and status.get("state") == "training" else ""
    )
    return f"step {count(status.get('outer_step'))} of {count(status.get('total_steps'))}{left}"


def merges_line(status: Mapping[str, Any]) -> str:
    """Merges: how many, of whom, and what is unusual about them."""
    last = status.get("last_participants")
    names = [word(item) for item in last] if isinstance(last, list) else []
    plural = "s" if len(names) > 1 else ""
    who = f"{len(names)} learners" if len(names) > _MOST_NAMES else f"learner{plural} {', '.join(names)}"
    merges = f"{count(status.get('merges'))} merges{f', the last from {who}' if names else ''}"
    restarts = f" · syncer restarts {count(status['syncer_restarts'])}" if status.get("syncer_restarts") else ""
    return f"{merges}{pace(status)}{quorum(status)}{restarts}"


def few_merges(status: Mapping[str, Any]) -> str:
    """Of a run that is over, if it was too short for several learners to be worth it."""
    merges, num_fragments = number(status.get("merges")), number(status.get("num_fragments"))
    if status.get("state") != "finished" or not merges or not num_fragments:
        return ""
    if (number(status.get("mean_participants")) or 0) <= 1 or merges >= _FEWEST_MERGES * num_fragments:
        return ""
    if any(number(learner.get("updates_refused")) for learner in learners(status)):
        return "What learners sent was refused, as it is when their loss is NaN or infinite: see their logs."
    return (
        f"{merges / num_fragments:.1f} merges a fragment: the learners had no time to profit from each other. Train "
        "longer, or merge more often (--sync-every)."
    )


def network_line(status: Mapping[str, Any]) -> str:
    """What the syncer receives and sends: now, and in all."""
    keys = {"in": "bytes_received", "out": "bytes_sent"}
    if not any(status.get(key) for key in keys.values()):
        return ""
    so_far = f"in all {', '.join(size(status.get(key)) for key in keys.values())}"
    if status.get("state") not in ("waiting", "training", "finishing", "stopping"):
        return f"network: {so_far}"
    now = (f"{name} {size(status.get(f'{key}_per_second') or 0)}/s" for name, key in keys.items())
    return f"network: {', '.join(now)} · {so_far}"


def network_of_learner(status: Mapping[str, Any]) -> tuple[float, float, str]:
    """Bytes a second that each takes to the syncer and from it, and what to know of that in the beginning of a run."""
    num_training = sum(learner.get("state") == "training" for learner in learners(status)) or 1
    received, sent = (number(status.get(f"bytes_{way}_per_second")) or 0.0 for way in ("received", "sent"))
    wanted, effective = number(status.get("sync_every")) or 1.0, number(status.get("effective_sync_every")) or 1.0
    early = (
        f" (for now: later merges are {wanted / effective:.0f} times as far apart)" if wanted > 1.5 * effective else ""
    )
    return received / num_training, sent / num_training, early


def evaluation_line(status: Mapping[str, Any]) -> str:
    """How good the global model is, and how that went."""
    shown = status.get("evaluations")
    if not shown and status.get("state") == "training" and "eval_every" in status:
        if not (every := status["eval_every"]):
            return "global model: evaluated with --eval-every N only"
        step = number(status.get("outer_step")) or 0
        return f"global model: evaluated next at step {count(every * (step // every + 1))}"
    pairs: list[Any] = [status.get("best_evaluation"), *shown] if isinstance(shown, list) and shown else [None]
    if not all(isinstance(pair, list | tuple) and len(pair) == 2 and None not in map(number, pair) for pair in pairs):
        return ""
    (best_step, best), *_, (_, last) = pairs
    losses = [loss for _, loss in pairs[1:]]
    scale = (len(_BARS) - 1) / ((max(losses) - min(losses)) or 1)
    curve = "".join(_BARS[round((loss - min(losses)) * scale)] for loss in losses)
    return f"global model: loss {last:.4f} {curve} best {best:.4f} at step {count(best_step)}"


def pace(status: Mapping[str, Any]) -> str:
    """H as it was set and in effect, if network or syncer cannot keep up; a tenth more is how merges happen to fall."""
    wanted, effective = number(status.get("sync_every")), number(status.get("effective_sync_every"))
    if wanted is None or effective is None or effective <= 1.1 * wanted:
        return ""
    return f" · H {count(wanted)} -> {count(effective)}"


def start_gate(status: Mapping[str, Any]) -> str:
    """For whom a run waits that has not started."""
    if status.get("state") != "waiting" or number(status.get("learners_needed")) is None:
        return ""
    seconds = number(status.get("starts_in_seconds"))
    without = "" if seconds is None else f", without the others in {seconds:.0f} s"
    return f" for learners ({count(status.get('learners_here'))} of {count(status['learners_needed'])} here{without})"


def quorum(status: Mapping[str, Any]) -> str:
    """For whom the merges of a run wait that has started."""
    needed = number(status.get("learners_needed"))
    if status.get("state") != "training" or needed is None:
        return ""
    return f" · waiting for {count(needed)} learners (min_quorum), {count(status.get('learners_here'))} here"


def learners(status: Mapping[str, Any]) -> list[dict[str, Any]]:
    """What the status says of each learner."""
    items = status.get("learners")
    return [item for item in items if isinstance(item, dict)] if isinstance(items, list) else []


def cells(learner: Mapping[str, Any]) -> dict[str, str]:
    """One learner's row, by column."""
    loss, computing = number(learner.get("loss")), number(learner.get("computing"))
    trains = learner.get("state") not in ("joining", "absent", "left")
    return {
        "learner": count(learner.get("learner_id")),
        "state": word(learner.get("state")),
        "step": count(learner.get("global_step")),
        "tokens/s": rate(learner.get("tokens_per_second")) if trains else "-",
        "computing": f"{computing:.1%}" if trains and computing is not None else "-",
        "loss": "-" if loss is None else f"{loss:.4f}" if abs(loss) < 1e6 else f"{loss:.2e}",
    }


def note(learner: Mapping[str, Any]) -> str:
    """What else there is to say of it: what it waits for, why it was not merged, what it has lost."""
    counts = {
        "restarts": "restarts", "tokens_lost": "lost tokens", "updates_late": "late updates",
        "updates_refused": "refused updates",
    }  # fmt: skip
    said = [f"{what} {count(learner[name])}" for name, what in counts.items() if number(learner.get(name))]
    return ", ".join([*([word(learner["note"], 200)] if learner.get("note") else []), *said])


def tokens(learner: Mapping[str, Any]) -> str:
    """What became of those that it has trained; who has just begun has most of them under way."""
    trained, merged, lost = (number(learner.get(f"tokens_{what}")) or 0 for what in ("trained", "merged", "lost"))
    rest = round(trained - merged - lost)
    where = "not" if learner.get("state") == "absent" else "under way"
    return f"{count(learner.get('tokens_merged'))} tokens merged{f', {rest:,} {where}' if rest > 0 else ''}"


def shorter(path: Path) -> Path:
    """The same place, from the working directory or from the root, whichever takes fewer letters."""
    return Path(min(os.path.relpath(path), str(path.absolute()), key=len))


def number(value: object) -> float | None:
    """``value`` if it is a finite number."""
    if not isinstance(value, int | float) or isinstance(value, bool) or not math.isfinite(value):
        return None
    return float(value)


def count(value: object) -> str:
    """A whole number with separators, or a dash."""
    found = number(value)
    return "-" if found is None else f"{found:,.0f}"


def rate(value: object) -> str:
    """A number a second: whole, unless it is small."""
    found = number(value)
    return f"{found:.1f}" if found is not None and 0 < found < 10 else count(found)


def size(value: object) -> str:
    """Bytes in a unit that suits, or a dash."""
    found = number(value)
    return "-" if found is None else decimal(int(found))


def word(value: object, length: int = 20) -> str:
    """A short printable text, or a dash: part of it may come from elsewhere."""
    text = "".join(letter for letter in str(value) if letter.isprintable())[:length] if value is not None else ""
    return text or "-"
