"""A chaos test of a sharded run whose learners use different transports. Run it with `make test-extra SUITE=direct`."""

import json
import sys
from pathlib import Path

import pytest
from support.children import Process

pytestmark = [pytest.mark.distributed, pytest.mark.long]

KINDS = [f"{fault}:{target}" for fault in ("kill", "stop") for target in ("learner", "shard", "syncer")]
KINDS += ["kill:listener", "kill:rpc_server", "kill:syncer+learner", "kill:everything"]


def test_mixed_sharded_run_survives_process_faults(tmp_path):
    settings = ("--num-learners", 2, "--syncer-shards", 2, "--num-fragments", 4, "--link-timeout-seconds", 5)
    faults = ("--kinds", ",".join(KINDS), "--minutes", 2.5, "--every-seconds", 14, "--seed", 397, "--no-compare")
    script = (Path(__file__).with_name("launched.py"), "--slow", "--mixed", "--steps", 1500)
    command = [sys.executable, "-m", "hf_diloco.cli.main", "chaos", "--run-dir", "chaos", *settings, *faults, *script]
    process = Process(command, tmp_path / "output.txt", directory=tmp_path)
    assert process.wait(800) == 0, process.tail(20_000)
    print(process.tail(5_000))
    report = json.loads((tmp_path / "chaos" / "report.json").read_text())
    assert report["problems"] == []
    assert len({fault["fault"] for fault in report["faults"]}) == len(KINDS)
