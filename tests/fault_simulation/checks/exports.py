"""Follows the export commands of a run's summary, and compares the models with the evaluated ones."""

import re
import shlex
import shutil
import statistics
from pathlib import Path

import torch

from fault_simulation.checks.applicability import Check, applies
from fault_simulation.checks.best_models import Evaluated, bits_of, named_in
from fault_simulation.checks.marks import expect, read_model
from fault_simulation.disk import disk
from fault_simulation.problem import exact_values, merged_values
from fault_simulation.services import hf_diloco
from fault_simulation.world import Run
from hf_diloco.algorithm.codec import digest
from hf_diloco.protocol.messages import WeightsId

_NAMED = re.compile(r"(?:Best model.*distance|Lowest loss.*:|whose loss was) (\d+\.\d+)")
_ADVICE = re.compile(r"has kept (?:the evaluated|global weights within about (\d+)).*: hf-diloco (export .*)")
_ROUNDING = 1e-4  # of the printed scores


def check_exports(run: Run) -> None:
    """Check each score that the summary names, and that the summary leads to the best model."""
    summary = "\n".join(run.syncer.process.output).splitlines()
    offered = []
    for line, advice in zip(summary, [*summary[1:], ""], strict=True):
        if (named := _NAMED.search(line)) is None:
            continue
        offered.append(cost := float(named[1]))
        evaluated = [one for one in run.job.evaluated if abs(one.cost - cost) <= _ROUNDING]
        expect(evaluated, f"export: no learner of this run has measured the score in {line!r}")
        if evaluated and applies(Check.EXPORT, command := _ADVICE.search(advice)):
            words = shlex.split(command[2])
            hf_diloco(*words)
            _compare(run, Path(words[2]), evaluated, int(command[1] or 0))
    status = run.status()
    is_saved_model_unknown = status.saved_model_loss is None and not status.script_results.best
    for best in named_in(status):
        if best.kept and (best.kind == "metric" or is_saved_model_unknown):
            expect(any(abs(best.cost - cost) <= _ROUNDING for cost in offered), f"export: the summary omits {best}")


def _compare(run: Run, exported: Path, evaluated: list[Evaluated], num_steps_away: int) -> None:
    fragments = [tensor for _, tensor in sorted(read_model(exported).items())]
    shutil.rmtree(exported)  # Several scores may share a checkpoint, and so a command.
    if not num_steps_away:
        bits = bits_of(fragment.numpy() for fragment in fragments)
        expect(any(one.bits == bits for one in evaluated), f"export: {exported} lacks the evaluated weights")
        return
    problems = [_difference(run, fragments, one.weights, num_steps_away) for one in evaluated]
    expect(None in problems, f"export: {exported} is unrelated to {evaluated[0].weights}: {problems[0]}")


def _difference(run: Run, fragments: list[torch.Tensor], weights: WeightsId, num_steps_away: int) -> str | None:
    """Say why a model cannot stand for evaluated weights, if so."""
    digests = [digest(fragment) for fragment in fragments]
    steps = [[step for merged, step in exact_values if merged == one] or [0] for one in digests]
    earliest, latest = statistics.fmean(map(min, steps)), statistics.fmean(map(max, steps))
    if not earliest - num_steps_away <= weights.step <= latest + num_steps_away:
        return f"it is of step {earliest}, which is not within {num_steps_away}"
    if weights.digest and latest < weights.step and not run.has_had("cut_power", "fill_disk"):  # These lose merges.
        return f"it is of the earlier step {latest}"
    merged_at = max(merged_values[one][0] if one in merged_values else 0.0 for one in digests)
    for refusal in disk.refusals:
        is_late = refusal.at + run.world.scenario.step_seconds < merged_at < refusal.process_ended_at
        if weights in refusal.written_for and is_late and run.options["syncer_shards"] == 1:
            return f"the disk had no room for its checkpoint at {refusal.at:.2f} s, but the merges went on"
    return None
