"""End-to-end tests for the ``hf-diloco chaos`` command."""

import json
import sys
from pathlib import Path

import pytest
from support.children import Process

from hf_diloco.tools.chaos.faults import KINDS

TRAIN = Path(__file__).parent / "launched.py"


@pytest.mark.distributed
@pytest.mark.long
def test_run_survives_every_fault_kind(tmp_path: Path) -> None:
    """Inject each default kind of fault, and check that all tokens are accounted for and no processes are leaked.

    The seed is chosen so that the minute has exactly one fault of each kind. Faults overlap, so some find their target
    already dead, which the report notes after their name.
    """
    settings = ("--num-learners", 2, "--num-fragments", 4, "--sync-every", 4, "--link-timeout-seconds", 5)
    faults = ("--minutes", 1, "--every-seconds", 3, "--seed", 107, "--no-compare")
    command = [sys.executable, "-m", "hf_diloco.cli.main", "chaos", "--run-dir", tmp_path / "chaos", *settings, *faults]
    script = [TRAIN, "--slow", "--steps", 700]
    process = Process([*command, *script], tmp_path / "output.txt", directory=tmp_path, forks=True)
    assert process.wait(800) == 0, process.tail(20_000)
    output = process.tail()
    assert "Every token is accounted for." in output
    report = json.loads((tmp_path / "chaos" / "report.json").read_text())
    assert report["problems"] == []
    injected = [fault["fault"].split()[0] for fault in report["faults"]]
    assert sorted(injected) == sorted(f"{kind}:{target}" for kind, target in KINDS)


@pytest.mark.distributed
@pytest.mark.long
def test_sharded_run_survives_kills(tmp_path: Path) -> None:
    """Kill a syncer shard, then the syncer, then all processes, and check that the run recovers each time.

    One learner uses RPC, and the other the direct transport. The seed is chosen so that every fault has a
    running process to target, even while another one is restarting.
    """
    kinds = ["kill:shard", "kill:syncer", "kill:everything"]
    settings = ("--num-learners", 2, "--syncer-shards", 2, "--num-fragments", 4, "--checkpoint-every-seconds", 3)
    faults = ("--kinds", ",".join(kinds), "--minutes", 0.4, "--every-seconds", 6, "--seed", 131, "--no-compare")
    command = [sys.executable, "-m", "hf_diloco.cli.main", "chaos", "--run-dir", tmp_path / "chaos", *settings, *faults]
    script = [TRAIN, "--slow", "--mixed", "--steps", 600]  # at least 60 s, so that the run outlasts the 24 s of faults
    process = Process([*command, *script], tmp_path / "output.txt", directory=tmp_path, forks=True)
    assert process.wait() == 0, process.tail(20_000)
    report = json.loads((tmp_path / "chaos" / "report.json").read_text())
    assert report["problems"] == []
    assert [fault["fault"] for fault in report["faults"]] == kinds
    assert all(0 < fault["noticed_after"] <= fault["merged_again_after"] for fault in report["faults"])
