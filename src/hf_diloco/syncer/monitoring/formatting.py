"""Formats the status of a run as text. Avoids heavy imports so that `hf-diloco status` starts quickly."""

import datetime
import math
import os
import re
import statistics
import textwrap
from collections.abc import Iterable
from pathlib import Path

from rich.filesize import decimal

from hf_diloco.storage.status_file import OVER, LastingSpike, LearnerStatus, Status, StatusLike, as_status
from hf_diloco.syncer.monitoring.waste import waste_warnings
from hf_diloco.syncer.status.scores import describe_score

_MAX_NAMES = 4
_MAX_COLUMNS = 120
_MAX_HOST_COLUMNS = 12
MISSING = "-"
_BARS = "▁▂▃▄▅▆▇█"
# With a preset, "auto" restores the format of the preset.
SMALLER_FORMAT_REMEDY = "resume with --wire-format auto (int2 if the run has a preset)"
_BOTTLENECKS: dict[str | None, str] = {
    "cpu": "limited by the syncer's CPU: add cores or --syncer-shards, or resume with a higher --sync-every",
    "disk": "limited by the syncer's disk: use a faster --run-dir, or resume with a smaller --wire-format",
    "network": "limited by the network",
}


def plain_lines(status: StatusLike) -> list[str]:
    """Format the whole status as plain text: the run's progress, and one line per learner and dataset."""
    return wrap_lines(complete_lines(as_status(status)))


def complete_lines(status: Status) -> list[str]:
    """Format the whole status as unwrapped lines."""
    details = [damping_line(status), network_line(status), evaluation_line(status), mirror_line(status)]
    learners = [_learner_line(learner, status) for learner in status.learners]
    data = [tokens_line(status), *coverage_lines(status), *source_lines(status), overlap_line(status)]
    return _below_headline(status, [*details, *learners, departed_line(status), *data])


def brief_lines(status: Status) -> list[str]:
    """Format the run's progress as unwrapped lines, with totals in place of the learners that are training normally."""
    training = [learner for learner in status.learners if learner.state == "training"]
    totals = [f"{len(training)} learner{'s' * (len(training) > 1)} training"] if training else []
    if losses := [value for learner in training if (value := number(learner.loss)) is not None]:
        totals.append(f"loss {loss(statistics.fmean(losses))}")
    if tokens_per_second := sum(learner.tokens_per_second or 0 for learner in training):
        totals.append(f"{rate(tokens_per_second)} tokens/s")
    if projection := _projected_traffic(status):
        totals.append(projection)
    others = [_learner_line(one, status) for one in status.learners if one.note or one.state != "training"]
    mirror = mirror_line(status) if status.mirror_error else ""
    return _below_headline(status, [", ".join(totals), evaluation_line(status), mirror, *others])


def _below_headline(status: Status, details: Iterable[str]) -> list[str]:
    headline = [f"{word(status.state)}{start_gate(status)}", steps_line(status), merges_line(status)]
    alerts = [stall_line(status), spike_line(status), *wait_lines(status)]
    return [
        " · ".join(headline),
        *(f"  {line}" for line in (*alerts, *details, *waste_lines(status)) if line),
    ]


def wrap_lines(lines: Iterable[str], width: int = _MAX_COLUMNS) -> list[str]:
    """Break long lines, and indent their continuations. A command in backticks stays whole, so it can be pasted."""
    wrapper = textwrap.TextWrapper(width, subsequent_indent="    ", break_on_hyphens=False, break_long_words=False)
    # A path may contain backticks too, so only the last one of a line is known to end a command.
    protected = (re.sub("`.*`", lambda command: command[0].replace(" ", "\0"), line) for line in lines)
    return [part.replace("\0", " ") for line in protected for part in wrapper.wrap(line)]


def _learner_line(learner: LearnerStatus, status: Status) -> str:
    row = cells(learner, status)
    forms = {"state": "{}", "step": "step {}", "loss": "loss {}", "tokens/s": "{} tokens/s"}
    known = [form.format(row[name]) for name, form in forms.items() if row[name] != MISSING]
    known += [tokens(learner), note(learner)]
    if row["lr"] != MISSING:
        known.append(f"lr {row['lr']}")
    if row["sends"] != MISSING:
        interval = "step" if learner.sync_every == 1 else f"{count(learner.sync_every)} steps"
        known.append(f"sends {word(learner.wire_format)} every {interval}")
    if learner.host_name and len({other.host_name for other in status.learners}) > 1:
        known.append(f"on {word(learner.host_name, 64)}")
    return f"learner {row['learner']}: {', '.join(filter(None, known))}"


def steps(status: Status) -> str:
    """Format the step of the run, and its last step if that is known."""
    total = status.recipe_total_steps or (status.total_steps and status.step_scale.step(status.total_steps))
    return f"step {count(status.step)}{f' of {count(total)}' if total else ''}"


def step_at(outer_step: int, status: Status) -> str:
    """Format the step of an evaluation or a checkpoint, given its global step."""
    return f"step {count(status.step_scale.step(outer_step))}"


def steps_line(status: Status) -> str:
    """Format the step progress and the estimated time remaining."""
    line = steps(status)
    seconds = number(status.ends_in_seconds)
    if seconds and status.state == "training" and 0 < seconds < datetime.timedelta.max.total_seconds():
        line += f" · {datetime.timedelta(seconds=round(seconds))} left"
    return line


def stall_line(status: Status) -> str:
    """Say why the syncer is silent, or return an empty string."""
    return f"stalled: {word(status.stalled_because, 200)}" if status.stalled_because else ""


def spike_line(status: Status) -> str:
    """Name the spikes of the loss that have not passed, or return an empty string."""
    return "; later, ".join(_spike(spike, status) for spike in (status.lasting_spike, status.later_spike) if spike)


def _spike(spike: LastingSpike, status: Status) -> str:
    step = spike.checkpoint_step
    remedy = "" if step is None else f"; --rollback-to {status.step_scale.step(step)} undoes that"
    return f"the loss spiked after {step_at(spike.last_usual_step, status)} and has not recovered{remedy}"


def wait_lines(status: Status) -> list[str]:
    """Say what the run has long been waiting for, until when, and how to end the wait."""
    return [word(text, 2000) for text in status.wait_notes]


def merges_line(status: Status) -> str:
    """Format the merge statistics and the cause of any delays."""
    names = [str(learner_id) for learner_id in status.last_participants]
    plural = "s" if len(names) > 1 else ""
    who = f"{len(names)} learners" if len(names) > _MAX_NAMES else f"learner{plural} {', '.join(names)}"
    parts = [f"{count(status.merges)} merges{f', the last from {who}' if names else ''}"]
    if status.is_behind:
        parts.append(f"every {count(status.effective_sync_every)} steps instead of {count(status.sync_every)}")
        parts += [_BOTTLENECKS[status.bottleneck]] if status.bottleneck in _BOTTLENECKS else []
        may_shrink = "wire_format" in status.automatic_settings or status.wire_format == "int2"
        if status.bottleneck == "network" and not may_shrink:
            parts[-1] += f": {SMALLER_FORMAT_REMEDY}"
    if status.state == "training" and status.learners_needed is not None:
        parts.append(f"waiting for {status.learners_needed} learners (min_quorum), {count(status.learners_here)} ready")
    if status.unavailable_shards and status.state != "waiting":
        parts.append(f"waiting for {_unavailable_shards(status)}")
    if status.syncer_restarts:
        parts.append(f"syncer restarts {count(status.syncer_restarts)}")
    return " · ".join(parts)


def damping_line(status: Status) -> str:
    """Say how much was whitened and damped, or why not. Return an empty string if the run has needed neither."""
    return f"damping: {word(status.damping, 400)}" if status.damping else ""


def _unavailable_shards(status: Status) -> str:
    plural = "s" if len(status.unavailable_shards) > 1 else ""
    return f"syncer shard{plural} {', '.join(map(str, status.unavailable_shards))}"


def coverage_lines(status: Status) -> list[str]:
    """Format one line per dataset with the numbers of trained, repeated and unread examples."""
    datasets = sorted(status.coverage, key=lambda one: one.learner_ids)
    return [f"data: {dataset.describe(may_be_pending=status.state != 'finished')}" for dataset in datasets]


def source_lines(status: Status) -> list[str]:
    """Return one line for each source of a stream of files, with the passes over it."""
    return [f"source {source}" for dataset in status.coverage for source in dataset.sources]


def overlap_line(status: Status) -> str:
    """Say whether the learners' data overlaps, or return an empty string if no example has been sampled."""
    return f"measured: {status.overlap}" if status.overlap else ""


def num_skipped(status: Status) -> int:
    """Return the number of examples and files that the run has skipped."""
    return sum(dataset.num_skipped + dataset.num_skipped_files for dataset in status.coverage)


def tokens_line(status: Status) -> str:
    """Account for the run's tokens if any were lost or undone. Otherwise return an empty string."""
    tokens = status.tokens
    if not tokens.lost and not tokens.undone:
        return ""
    planned = f"; about {count(status.tokens_planned)} planned" if status.tokens_planned else ""
    return (
        f"tokens: {', '.join(f'{count(value)} {name}' for name, value in tokens._asdict().items() if value)}{planned}"
    )


def departed_line(status: Status) -> str:
    """Summarize the learners that left so long ago that the status no longer lists them."""
    merged = f"{count(status.departed_tokens_merged)} tokens merged"
    return f"and {count(status.departed_learners)} more that left earlier: {merged}" if status.departed_learners else ""


def waste_lines(status: Status) -> list[str]:
    """Say why machines are wasted. Once the run is over, its summary does."""
    return [] if status.state in OVER else [word(warning, 400) for warning in waste_warnings(status)]


def network_line(status: Status) -> str:
    """Format the syncer's traffic and, while it is running, its bandwidth use and the projected total."""
    if not status.bytes_received and not status.bytes_sent:
        return ""
    received = f"{size(status.bytes_received)} received"
    sent = f"{size(status.bytes_sent)} sent"
    if status.state in ("waiting", "training", "finishing", "stopping"):
        received += f" ({size(status.bytes_received_per_second or 0)}/s)"
        sent += f" ({size(status.bytes_sent_per_second or 0)}/s)"
    return "; ".join(filter(None, [f"network: {received}, {sent}", _projected_traffic(status)]))


def _projected_traffic(status: Status) -> str:
    return f"about {size(status.projected_bytes)} of traffic by the end" if status.projected_bytes else ""


def mirror_line(status: Status) -> str:
    """Describe the newest copy in the mirror, and why the last upload failed."""
    parts = [] if status.mirror_step is None else [step_at(status.mirror_step, status)]
    if (age := number(status.mirror_age_seconds)) is not None:
        parts.append(f"{count(age / 60)} min old" if parts else f"no upload for {count(age / 60)} min")
    if status.mirror_error:
        parts.append(f"the last upload failed: {word(status.mirror_error, 200)}")
    return f"mirror: {', '.join(parts)}" if parts else ""


def network_of_learner(status: Status) -> tuple[float, float, str]:
    """Return the mean upload and download rates per learner in bytes/s, and a message if they will decrease later."""
    num_training = sum(learner.state == "training" for learner in status.learners) or 1
    received = number(status.bytes_received_per_second) or 0.0
    sent = number(status.bytes_sent_per_second) or 0.0
    ratio = (status.sync_every or 1) / (status.effective_sync_every or 1)
    early = f" (merges become {ratio:.0f} times less frequent later in the run)" if ratio > 1.5 else ""
    return received / num_training, sent / num_training, early


def evaluation_line(status: Status) -> str:
    """Describe the latest and best evaluation, from --eval-every or else from the script, or when one is due."""
    losses = [value for _, value in status.evaluations if math.isfinite(value)]
    if not losses or status.best_evaluation is None:
        if status.script_results.latest and not status.eval_every:
            return f"evaluation: {describe_score(status.script_results.latest)}{_best_value(status)}"
        if status.state != "training":
            return ""
        if not (every := status.eval_every):
            return "evaluation: none yet, from the script or from --eval-every"
        return f"global model: next evaluation at step {count(every * (status.step // every + 1))}"
    best_step, best = status.best_evaluation
    scale = (len(_BARS) - 1) / ((max(losses) - min(losses)) or 1)
    curve = "".join(_BARS[round((value - min(losses)) * scale)] for value in losses)
    line = f"global model: loss {losses[-1]:.4f} {curve} best {best:.4f} at {step_at(best_step, status)}"
    has_own_metric = any(one.metric != "loss" for one in status.script_results.best[:1])
    return line + _best_value(status) if has_own_metric else line


def _best_value(status: Status) -> str:
    best = status.script_results.selected
    return f"; best {word(best[0].metric, 40)} {loss(best[0].value)}" if best else ""


def start_gate(status: Status) -> str:
    """Return the reason why training has not started yet, formatted to follow the word "waiting"."""
    if status.state != "waiting" or status.learners_needed is None:
        return ""
    if status.unavailable_shards:
        return f" for {_unavailable_shards(status)}"
    num_connected = sum(learner.is_connected for learner in status.learners)
    if num_connected >= status.learners_needed:
        return " for learners to finish joining"
    parts = [f"{count(status.learners_here)} of {count(status.learners_needed)} ready"]
    if (num_unready := num_connected - (status.learners_here or 0)) > 0:
        parts.append(f"{num_unready:,} more connected")
    if status.starts_in_seconds is not None:
        parts.append(f"starting anyway in {status.starts_in_seconds:.0f} s")
    return f" for learners ({', '.join(parts)})"


def learner_state(learner: LearnerStatus, status: Status) -> str:
    """Return the display name of a learner's state. A learner that left after finishing is shown as ``finished``."""
    if learner.evicted:
        return "evicted"
    has_finished = status.state == "finished" if learner.finished is None else learner.finished
    if learner.state == "left" and has_finished:
        return "finished"
    return "disconnected" if learner.state == "absent" else word(learner.state)


def cells(learner: LearnerStatus, status: Status) -> dict[str, str]:
    """Return the table cells for a learner, keyed by column name."""
    computing = number(learner.computing)
    learning_rate = number(learner.learning_rate)
    trains = learner.is_connected and learner.state not in ("joining", "unknown")
    return {
        "learner": str(learner.learner_id),
        "host": _short_host(learner.host_name),
        "state": learner_state(learner, status),
        # Beside the recipe's step, the global step would look like a second position of the run.
        "step": MISSING if status.recipe_total_steps else count(learner.global_step),
        "tokens/s": rate(learner.tokens_per_second) if trains else "-",
        "computing": f"{computing:.1%}" if trains and computing is not None else "-",
        "merged": f"{learner.tokens_merged / learner.tokens_trained:.0%}" if learner.tokens_trained else "-",
        "sends": f"{word(learner.wire_format)}/{count(learner.sync_every)}" if trains and learner.wire_format else "-",
        "lr": "-" if learning_rate is None else f"{learning_rate:.1e}",
        "loss": loss(learner.loss),
    }


def _short_host(host: str) -> str:
    """Drop the domain of a host name, and then its beginning, because the hosts of a cluster differ at the end."""
    name = word(host, 255)
    if not name.replace(".", "").isdigit():
        name = name.partition(".")[0]
    return name if len(name) <= _MAX_HOST_COLUMNS else "…" + name[1 - _MAX_HOST_COLUMNS :]


def note(learner: LearnerStatus) -> str:
    """Describe a learner's current delay, restarts, lost tokens, and late or rejected updates."""
    counts = {
        "restarts": learner.restarts,
        "lost tokens": learner.tokens_lost,
        "late updates": learner.updates_late if learner.note else 0,  # a few are normal
        "rejected updates": learner.updates_refused,
        "resets": learner.resets,
    }
    parts = [word(learner.note, 200)] if learner.note else []
    if learner.needed_bytes_per_second and learner.download_bytes_per_second and learner.state == "training":
        speedup = learner.needed_bytes_per_second / learner.download_bytes_per_second
        parts.append(f"its link is too slow to help: it must be {speedup:.1f} times as fast")
    return ", ".join(parts + [f"{name} {count(value)}" for name, value in counts.items() if value])


def tokens(learner: LearnerStatus) -> str:
    """Format the numbers of merged and pending tokens of a learner."""
    rest = learner.tokens_trained - learner.tokens_merged - learner.tokens_lost
    return f"{count(learner.tokens_merged)} tokens merged{f', {rest:,} pending' if rest > 0 else ''}"


def shorter(path: Path) -> Path:
    """Return the relative or absolute form of a path, whichever is shorter and cannot be mistaken for an option."""
    forms = os.path.relpath(path), str(path.absolute())
    return Path(min(forms, key=lambda form: (form.startswith("-"), len(form))))


def number(value: object) -> float | None:
    """Return ``value`` as a float if it is a finite number, otherwise ``None``."""
    if not isinstance(value, int | float) or isinstance(value, bool) or not math.isfinite(value):
        return None
    return float(value)


def count(value: object) -> str:
    """Format an integer with thousands separators. Return a dash if the value is missing."""
    found = number(value)
    return "-" if found is None else f"{found:,.0f}"


def loss(value: object) -> str:
    """Format a loss with four decimals, or in scientific notation if it is huge."""
    found = number(value)
    return MISSING if found is None else f"{found:.4f}" if abs(found) < 1e6 else f"{found:.2e}"


def rate(value: object) -> str:
    """Format a rate as an integer, or with one decimal if it is below 10."""
    found = number(value)
    return f"{found:.1f}" if found is not None and 0 < found < 10 else count(found)


def size(value: object) -> str:
    """Format a byte count with a unit. Return a dash if the value is missing."""
    found = number(value)
    return "-" if found is None else decimal(int(found))


def word(value: object, length: int = 20) -> str:
    """Truncate untrusted text and remove its unprintable characters. Return a dash if nothing is left."""
    text = "".join(letter for letter in str(value) if letter.isprintable())[:length] if value is not None else ""
    return text or "-"
