"""Checks that the seeds of CI find known bugs when their fixes are removed. Run `make test-extra SUITE=reverts`."""

import shutil
from pathlib import Path

import pytest
from fault_simulation.check_reverted_fixes import Edit

from recipes.test_recipes import OWN_CHECKPOINT_SEEDS, SEEDS, run_seeds

pytestmark = pytest.mark.long

# By bug, the edit that brings it back, and the problem that each job must then report.
REVERTS = {
    "the first machine sets the batch although it is stated": (
        Edit("syncer/learners/batch_choice.py", "stated = run_spec.config.recipe_batch_size", "stated = None"),
        {"a small machine connects first": "too few examples:"},
    ),
    "nobody is told that the batches differ": (
        Edit("syncer/learners/batch_choice.py", "or own.size == batch.size:", "or True:"),
        {"a small machine connects first": "warning:"},
    ),
    "a new process forgets its best checkpoint": (
        Edit("integrations/trainer/evaluation.py", "self._best.restore(member, self._stage)", "pass"),
        {"a run resumes after its best checkpoint": "crash: FileNotFoundError"},
    ),
    "a process without a step sets the batch": (
        Edit("protocol/recipe_batch.py", "is_settled=False", "is_settled=True"),
        {"the first attempt runs out of memory": "too many examples:"},
    ),
    "a loop's share ignores its own count of steps": (
        Edit("protocol/learner/step_budget.py", "if num_left <= 0:", "if True:"),
        {"a loop with a break loses its partner": "examples:"},
    ),
    "a loop that lags takes no empty steps until the run has ended": (
        Edit("integrations/loop/empty_steps/counting.py", "- 1, MAX_EMPTY_STEPS)", "- 1, 0)"),
        {"a loop that keeps its batch needs empty steps": "pace:"},
    ),
    "a Trainer that lags takes no empty steps until the run has ended": (
        Edit("protocol/learner/script_steps.py", "position.run_step - (step + 1) > TOLERATED_STEPS", "False"),
        {"a slow machine cannot read a long first lease": "curriculum:"},
    ),
    "SFTTrainer divides its loss by the mean number of labels": (
        Edit("integrations/trainer/accumulation.py", "self._watch(count)", "count / self._label_weight"),
        {"the first attempt runs out of memory": "once logs"},
    ),
    "a syncer that resumes has lost the limit on rates": (
        Edit("syncer/run_state.py", "reset(resumption.history.rate_limit)", "reset()"),
        {"a loop that sets its own rate starts again after a stop": "rate:"},
    ),
    "numbered batches are not compared": (
        Edit("data/leases/identity.py", "if _has_other_batches(own.sample, run.sample):", "if False:"),
        {"a machine has another token budget": "too many examples:"},
    ),
    "a checkpoint lacks the recipe's step": (
        Edit("integrations/shared/position.py", "**_recipe_entries(member),", ""),
        {"a new run continues a checkpoint": "too many examples:"},
    ),
    "a syncer that resumes has lost the count of examples": (
        Edit(
            "syncer/status/accounting.py",
            "Account(**values) for values in copy",
            "Account(**values | {'merged_examples': {}}) for values in copy",
        ),
        {"a branch completes the recipe": "too many examples:"},
    ),
}


def revert(edit, tmp_path, monkeypatch):
    package = shutil.copytree(Path(__file__).parents[2] / "src" / "hf_diloco", tmp_path / "hf_diloco")
    text = (package / edit.source).read_text()
    assert text.count(edit.old) == 1, "the source has changed: update this case"
    (package / edit.source).write_text(text.replace(edit.old, edit.new))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))


def test_seeds_of_ci_find_a_resumed_loop_that_lacks_a_pass(tmp_path, monkeypatch):
    revert(Edit("integrations/loop/session.py", "member.feed.furthest_epoch", "0"), tmp_path, monkeypatch)
    result = run_seeds("--own-checkpoints", *OWN_CHECKPOINT_SEEDS)
    assert "the script stopped early" in result.stdout, result.stdout + result.stderr


@pytest.mark.parametrize("bug", REVERTS)
def test_seeds_of_ci_find_the_bug(tmp_path, monkeypatch, bug):
    edit, problems = REVERTS[bug]
    revert(edit, tmp_path, monkeypatch)
    result = run_seeds(*(SEEDS[job] for job in problems))
    print(result.stdout)
    assert result.stdout.count(" FAILED: ") == len(problems), result.stderr
    assert all(problem in result.stdout for problem in problems.values())
