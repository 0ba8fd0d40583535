"""Trains, resumes and replays the outer Adam example with real processes, large fragments and two syncer shards."""

import shutil
import signal
import sys
from pathlib import Path

import pytest
from launches import TRAIN
from safetensors.torch import load_file
from support.children import Process

from hf_diloco.algorithm.packed_state import unpack
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.tape import read_tape

pytestmark = [pytest.mark.distributed, pytest.mark.long]

EXAMPLE = Path(__file__).parents[2] / "examples" / "outer_adam.py"
ADAM = ("--outer-optimizer", "outer_adam:outer_adam")
LAYOUT = ("--num-fragments", 2, "--syncer-shards", 2)
WORDS = ("--steps", 10_000, "--large", "--slow")


@pytest.mark.extended
def test_outer_adam_trains_resumes_and_replays(launch, tmp_path):
    shutil.copy(EXAMPLE, tmp_path)
    num_merges = 0
    for options in ((), ("--resume", "--wire-format", "auto", "--keep-checkpoints", "auto")):
        run = launch(*WORDS, options=(*ADAM, *LAYOUT, *options))
        run.until_training(num_merges=num_merges + 2)
        run.signal(signal.SIGTERM)
        assert run.wait() == 1, run.text()
        assert "outer optimizer outer_adam:outer_adam" in " ".join(run.output.read_text().split())
        saved = latest_run(run.directory)
        num_merges = saved.facts.num_merges

    merges = [line for line in read_tape(run.directory.tape) if line["kind"] == "round"]
    for fragment in saved.run_spec.layout.fragments:
        assert fragment.num_parameters > 1_000_000
        own = [line for line in merges if line["fragment_index"] == fragment.index]
        assert {line["version"][0] for line in own} == {1, 2}
        kind, state = unpack(saved.fragment(fragment.index).tensors)
        num_steps = sum(line["shares"][1] > 0 for line in own)  # a merge of only diverged learners takes no step
        assert (kind, state["state"][0]["step"]) == ("Adam", num_steps)

    refused = launch(*WORDS, options=(*LAYOUT, "--resume"))
    assert refused.wait() != 0
    assert f"pass {' '.join(ADAM)}" in " ".join(refused.output.read_text().split())

    command = [sys.executable, "-m", "hf_diloco.cli.main", "replay", "run", "--run-dir", "again", *ADAM, "--", TRAIN]
    replay = Process([*command, *WORDS], tmp_path / "replay.txt", directory=tmp_path, forks=True)
    assert replay.wait() == 0, replay.tail()
    assert f"All {len(merges)} merges are bitwise identical" in replay.tail()
    expected, found = (load_file(tmp_path / name / "model" / "model.safetensors") for name in ("run", "again"))
    assert all(value.equal(found[name]) for name, value in expected.items())
