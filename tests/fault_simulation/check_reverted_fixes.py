"""Checks that random seeds find known bugs when their fixes are removed. Run it with `make test-extra SUITE=reverts`.

Each case edits a copy of the source, and simulates seeds until one reports the expected problem.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from fault_simulation.test_simulation import SEEDS_WITH_LOST_UPLOAD

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
# The first 200 usually suffice, but any change of timing gives each seed another schedule.
SEEDS = (*SEEDS_WITH_LOST_UPLOAD, "0:1000")
SEEDS_OF_CI = ("0:121",)
# These are tried first for a problem that only they check.
FIRST_SEEDS = {"ending:": ["endings"]} | {
    problem: ["result/0:200"] for problem in ("wrong model:", "lost model:", "does not end", "missing data:")
}


class Edit(NamedTuple):
    source: str  # relative to the package
    old: str
    new: str


# All evaluations then get a stand-in, which they otherwise do only in some runs.
WITHOUT_REBUILDING = Edit("learner/leader.py", "weights._replace(fragment_steps=tuple(steps))", "weights")
DELETES_UNKNOWN_FILES = Edit(
    "storage/mirror/final_model.py", "(owned & sizes.keys()) - model.keys()", "sizes.keys() - local.keys()"
)


def publishes_without_journal(condition: str) -> Edit:
    """Let a merge go on after its journal has failed, on the shards whose directory meets a condition."""
    old = "written.set_exception(error)"
    new = f"written.set_result(Written(None)) if {condition} str(self._directory) else {old}"
    return Edit("storage/journal.py", old, new)


# By bug, the expected problem and the edits that bring the bug back.
REVERTS = {
    "a learner that was overtaken early adds its steps": (
        "ending:",
        Edit("protocol/learner/operations.py", "fragment.check_overtaken(counters.steps)", "pass"),
    ),
    "a missing score selects an earlier model": (
        "wrong model:",
        Edit("syncer/learners/score_reports.py", "stage.is_open or self._rounds.phase is RunPhase.TRAINING", "False"),
        # The earlier model is often no exact copy here, which alone would keep it from being selected.
        Edit("syncer/status/scores.py", " and kept.is_exact and not kept.has_other_buffers)", ")"),
    ),
    "the best model exists only on a learner's disk": (
        "lost model:",
        WITHOUT_REBUILDING,
    ),
    "a diverging recipe never ends": (
        "does not end",
        Edit("protocol/syncer/faults/setbacks.py", "return has_lasted and", "return False and"),
    ),
    "a restarted syncer forgets the resets": (
        "does not end",
        Edit("storage/saved_run.py", "self.setbacks = event.setbacks", "pass"),
        Edit("syncer/run_state.py", "setbacks=self.divergence.setbacks,", ""),
    ),
    "a slow site leaves out its data": (
        "missing data:",
        Edit("protocol/sites.py", "return counts_own_epochs and", "return False and"),
    ),
    "learners keep their own learning rates": (
        "schedule: the peak rates differ",
        Edit("syncer/learners/training_differences.py", "_rate_factor(own, shared) or 1.0", "1.0"),
    ),
    "a restart after a rollback ends the run": (
        "early end:",
        Edit(
            "syncer/run_state.py",
            "gone_learners=sorted(gone)",
            "gone_learners=[who for who in self.ledger.accounts if who in gone or who not in self.rounds.members]",
        ),
    ),
    "the mirror deletes the user's files": ("mirror deletes: the user's files", DELETES_UNKNOWN_FILES),
    "the mirror deletes its final model": (
        "mirror deletes: the final model",
        DELETES_UNKNOWN_FILES,
        Edit("storage/mirror/final_model.py", "if not lacking:", "if False:"),
    ),
    "a copy of the run takes over the mirror": (
        "mirror owner:",
        Edit("storage/mirror/ownership.py", "not stored.location.is_same_directory(location)", "False"),
    ),
    "a fresh node erases a lost run": (
        "only copy:",
        Edit("protocol/ancestry.py", "else Relation.FOREIGN", "else Relation.OWN"),
    ),
    "a run takes its model and its data position from different learners": (
        "coverage: the model has only",
        Edit("syncer/service.py", "if self._run.has_lost_first_learner:", "if False:"),
        Edit(
            "syncer/run.py",
            "if not self.initial_model.complete and learner_id != self.supplier_id:",
            "if False:",
        ),
    ),
    "expired objects are not uploaded again": (
        "no intact copy",
        Edit("storage/mirror/upload.py", " if sizes.get(key) == sources[key].stat().st_size", ""),
    ),
    "a restored run hides its lost tokens": (
        "summary: the restored run hides",
        Edit("syncer/status/completeness.py", "_TOLERATED_LOSS = 0.01", "_TOLERATED_LOSS = math.inf"),
    ),
    "a restart discards the steps of an outage": (
        "saved steps:",
        Edit("learner/leader.py", "WorkRecord.parse(script.work_record)", "None"),
    ),
    "a rollback to the best model deletes it": (
        "best model:",
        Edit("storage/catalog/scores.py", "_step_of_model(one) <= outer_step", "one.global_step < outer_step"),
    ),
    "a full disk deletes the best model": (
        "best model:",
        Edit(
            "syncer/run_state.py",
            "self.health.spikes.make_room",
            "lambda _: __import__('shutil').rmtree(run_directory.evaluated, ignore_errors=True)",
        ),
    ),
    "merges go on while the disk has no room for an evaluated model": (
        "export:",
        Edit("syncer/history/checkpointing.py", "self._pending.update(Write.EVALUATED, error)", "pass"),
        WITHOUT_REBUILDING,
    ),
    "a stop on a full disk loses merges": ("merges were lost", publishes_without_journal("'shard-' not in")),
    "a stop with a full disk on a shard loses merges": ("merges were lost", publishes_without_journal("'shard-' in")),
    "a stop that has not saved the run claims success": (
        "stop:",
        Edit("cli/commands/stop.py", "if status.unsaved:", "if False:"),
    ),
    "a branch offers the lowest loss of its parent with its own first checkpoint": (
        "export:",
        Edit(
            "syncer/history/continuation.py",
            "saved.facts.incarnation, ancestry=ancestry)",
            "saved.facts.incarnation, ancestry=ancestry, scores=saved.facts.scores)",
        ),
        Edit(
            "storage/catalog/catalog.py",
            "if weights in one.written_for]",
            'if weights in one.written_for or (weights and "branch" in one.path.parts '
            "and weights.step < one.weights.step and weights.incarnation <= one.weights.incarnation)]",
        ),
        WITHOUT_REBUILDING,
    ),
    "the report counts undone steps": (
        "report:",
        Edit("tools/report/timeline.py", "self._ledger.remove_merged(removed, are_lost=are_lost)", "pass"),
    ),
}

RECIPE_STEP = "self.first_step + done.examples.total / self.batch_size"

# Moderate faults, which a check with a wide tolerance would miss.
MUTATIONS = {
    "a recipe ends 20 % early": ("budget: missed", Edit("protocol/length.py", RECIPE_STEP, f"{RECIPE_STEP} / 0.8")),
    "a recipe trains 25 % too long": (
        "budget: exceeded",
        Edit("protocol/length.py", RECIPE_STEP, f"{RECIPE_STEP} / 1.25"),
    ),
    "final updates are dropped": (
        "without a cause",
        Edit(
            "protocol/syncer/merging/answers.py",
            "if update.steps == 0 or update.tokens == 0:",
            "if update.steps == 0 or update.tokens == 0 or phase is RunPhase.DRAINING:",
        ),
    ),
    "a learner is set aside halfway, regardless of its link": (
        "cause: the link",
        Edit(
            "protocol/syncer/membership/standings.py",
            "if self._has_slow_link(member) and member.throughput.is_settled:",
            "if member.learner_id == 1 and self._workload.share_left(member) < 0.5 and self._substitutes(member, now):",
        ),
    ),
    "the run ends with its first dataset": (
        "early end:",
        Edit(
            "data/leases/ledger.py", "is_complete=not unfinished", "is_complete=len(unfinished) < len(self._datasets)"
        ),
        Edit("data/leases/ledger.py", "is_complete=all(", "is_complete=any("),
    ),
    "a delivery that is rejected twice gets no answer": (
        "wait:",
        Edit("protocol/syncer/ending/departures.py", 'verdict._replace(action="reset")', "verdict"),
    ),
    "a reset keeps the buffers": (
        "buffer:",
        Edit("protocol/learner/state.py", "self.fetch.begin_reset()", "pass"),
    ),
    "a checkpoint brings back undone buffers": (
        "buffer:",
        Edit("protocol/syncer/auxiliary/handover.py", " or ancestry.has_left_out(run_key, hello.resumed_at)", ""),
        Edit("protocol/syncer/auxiliary/handover.py", " or has_forked else", " else"),
    ),
    "the schedule stops at 80 %": (
        "schedule:",
        Edit("protocol/learner/position.py", "max(min(step, total - 1), 0)", "min(step, int(0.8 * total))"),
    ),
}


@pytest.mark.parametrize("bug", REVERTS)
def test_random_seeds_find_the_bug(tmp_path, bug):
    expect_problem(tmp_path, SEEDS, *REVERTS[bug])


@pytest.mark.parametrize("mutation", MUTATIONS)
def test_seeds_of_ci_find_the_mutation(tmp_path, mutation):
    expect_problem(tmp_path, SEEDS_OF_CI, *MUTATIONS[mutation])


def expect_problem(tmp_path, seeds, problem, *edits):
    package = shutil.copytree(HERE.parents[1] / "src" / "hf_diloco", tmp_path / "hf_diloco")
    for edit in edits:
        text = (package / edit.source).read_text()
        assert text.count(edit.old) == 1, "the source has changed: update this case"
        (package / edit.source).write_text(text.replace(edit.old, edit.new))
    command = [
        sys.executable,
        HERE,
        *FIRST_SEEDS.get(problem, ()),
        *seeds,
        "--quiet",
        "--until",
        problem,
    ]
    result = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, capture_output=True, text=True)
    print(result.stdout)
    assert any("FAILED" in line and problem in line for line in result.stdout.splitlines()), result.stderr
