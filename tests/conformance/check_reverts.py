"""Checks that the conformance tests fail when a behavior that they guard is removed.

Run it with `make test-extra SUITE=reverts`.
Each case edits one line in a copy of the source, and runs the conformance tests that match a `-k` expression on it.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]


class Revert(NamedTuple):
    source: str  # relative to the package
    old: str
    new: str
    tests: str  # relative to tests/
    keywords: str


TRAINER = "integrations/trainer/"
SHARED = "integrations/shared/"
AUTOATTACH = "integrations/autoattach/"
TRAINING = "conformance/test_training.py"
RESULTS = "conformance/test_results.py"
RANDOMNESS = "conformance/test_randomness.py"
LOADERS = "integrations/data/test_custom_loaders.py"
LENGTH = "integrations/recipe/test_run_length.py"
PROGRESS = "data/test_epoch_progress.py"
ADAPTER = "integrations/test_adapter.py"
PROCESSES = "processes/test_nested.py"

REVERTS = {
    "results: a local model never wins": Revert(
        SHARED + "saving/results.py",
        "one.priority > result.priority",
        "False",
        "integrations/saving/test_outputs.py",
        "earlier",
    ),
    "results: a local model never wins on Ray": Revert(
        "launcher/ray/outputs.py", "pair[1].priority, ", "0, ", "launcher/test_ray_outputs.py", "global"
    ),
    "results: output_dir is current after a save": Revert(
        SHARED + "saving/saves.py", "self._on_saved()", "pass", RESULTS, "up_to_date"
    ),
    "results: checkpoints see the script's files": Revert(
        TRAINER + "saving/user_files.py", "if not (link.exists() or is_r", "if False and (is_r", RESULTS, "up_to_date"
    ),
    "results: weight shards are kept": Revert(
        TRAINER + "saving/outputs.py", "changed |= {", "set() and {", "integrations/saving/test_outputs.py", "index"
    ),
    "best model: the global model is evaluated": Revert(
        TRAINER + "evaluation.py",
        "stack.enter_context(member.learner.published(trained))",
        "pass",
        RESULTS,
        "best and 9",
    ),
    "best model: it is kept": Revert(
        TRAINER + "adapter.py", "self._session.has_loaded_best = True", "pass", RESULTS, "best and 9"
    ),
    "best model: early stopping waits for merges": Revert(
        TRAINER + "evaluation.py", "if not member.has_new_merges():", "if False:", ADAPTER, "early_stopping"
    ),
    "best model: other losses are ignored": Revert(
        TRAINER + "evaluation.py", 'in ["", *names]', 'in ["", "hamming_", *names]', ADAPTER, "global_loss"
    ),
    "progress: it never falls": Revert(
        "protocol/learner/position.py", "if step > self._step_by_data or", "if True or", PROGRESS, "goes_back"
    ),
    "progress: every epoch has its events": Revert(
        TRAINER + "adapter.py", "self._end_epoch()", "False", TRAINING, "many"
    ),
    "progress: it drives any scheduler": Revert(
        SHARED + "schedules.py", "if self._states and", "if False and", "integrations/recipe/test_schedules.py", "torch"
    ),
    "progress: rejected steps do not count": Revert(
        "data/leases/ledger.py",
        "self._rejected_until[learner_id] = math.inf",
        "pass",
        "conformance/test_rejected_steps.py",
        "rejected",
    ),
    "progress: a DDP checkpoint keeps its epoch": Revert(
        SHARED + "position.py", 'if saved.get("epochs_done"):', "if False:", TRAINING, "resumes"
    ),
    "randomness: learners differ": Revert(
        "learner/randomness.py", "if not any(self._key) or", "if True or", RANDOMNESS, "draws"
    ),
    "randomness: learners differ after set_seed": Revert(
        "learner/randomness.py", "torch.initial_seed() == self._seed", "self._seed is not None", RANDOMNESS, "draws"
    ),
    "randomness: frozen weights come from the first learner": Revert(
        "protocol/learner/auxiliary_fetch.py", "if not welcome.shares_auxiliary:", "if True:", RANDOMNESS, "classifier"
    ),
    "loaders: custom samplers are distributed": Revert(
        "data/sources/custom_loaders.py",
        "if order.batches(0, 0, NUM_COMPARED) != start:",
        "if True:",
        "conformance/test_loaders.py",
        "",
    ),
    "loaders: packing is distributed": Revert(
        "data/sources/inspection.py",
        "elif not is_standard or",
        "elif False and not is_standard and",
        LOADERS,
        "packing",
    ),
    "loaders: unshuffled endless samplers are distributed": Revert(
        "data/sources/custom_loaders.py", "if not wraps_iterator(sampler) and", "if False and", LOADERS, "unshuffled"
    ),
    "loaders: the fallback reseeds": Revert(
        TRAINER + "session.py", "if member.feed is None:", "if False:", LOADERS, "different_batches"
    ),
    "loaders: fingerprints ignore rounding": Revert(
        "data/sources/fingerprint.py", "if not exact and (floats", "if False and (floats", LOADERS, "fingerprint"
    ),
    "length: --epochs applies": Revert(TRAINER + "session.py", "if epochs is None:", "if True:", LENGTH, "override"),
    "length: a finished run can be extended": Revert(
        "syncer/service.py", "= may_extend and (", "= False and (", LENGTH, "extended"
    ),
    "processes: stops reach a child": Revert(
        "processes/learner_processes.py",
        "if trainers - targets - {self._main} and",
        "if False and",
        PROCESSES,
        "forwarded_to_trainer",
    ),
    "processes: torchrun adds no ranks": Revert(
        AUTOATTACH + "processes.py", "    limit_nested_launchers()", "", PROCESSES, "nested_torchrun"
    ),
    "processes: learners take turns": Revert(
        AUTOATTACH + "processes.py", "    take_turns_in_main_process_blocks()", "", PROCESSES, "released_on_kill"
    ),
    "refusals: AdaLoRA": Revert(
        SHARED + "setup/arguments.py", "None if tuner is None else", "None if True else", ADAPTER, "adalora"
    ),
    "refusals: a second Trainer is announced before the first trains": Revert(
        AUTOATTACH + "hooks.py", "if trains_later():", "if False:", "integrations/test_runner.py", "second_stage"
    ),
    "secrets: other runs are not uploaded to Ray": Revert(
        "launcher/private_files.py",
        "_private_paths(path, run_dirs, parents)",
        "()",
        "launcher/test_ray_upload.py",
        "secrets",
    ),
}


@pytest.mark.parametrize("name", REVERTS)
def test_conformance_suite_detects_revert(tmp_path, name):
    revert = REVERTS[name]
    package = shutil.copytree(ROOT / "src" / "hf_diloco", tmp_path / "src" / "hf_diloco")
    text = (package / revert.source).read_text()
    assert text.count(revert.old) == 1, "the source has changed: update this case"
    (package / revert.source).write_text(text.replace(revert.old, revert.new))
    options = ["-x", "-m", "conformance", "-k", revert.keywords, "--timeout=90", f"--basetemp={tmp_path / 'tests'}"]
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *options, f"tests/{revert.tests}"]
    environment = {**os.environ, "PYTHONPATH": str(package.parent)}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    failures = [line for line in result.stdout.splitlines() if line.startswith(("FAILED", "E  "))]
    print(*failures[:3], sep="\n")
    assert any(line.startswith("FAILED") for line in failures), result.stdout + result.stderr
