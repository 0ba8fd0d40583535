"""Trains a learner with the shape of a full node beside one with a single rank: `make test-extra SUITE=node`.

The large learner has FSDP2, gradient accumulation, four DataLoader workers per rank and the variables of a cloud job.
It crosses the end of an epoch, is preempted, and resumes from that checkpoint. Debug a failure with two ranks first.
"""

import json
import sys
from collections import Counter

import pytest
import torch
import train_full_node
from processes import Run
from safetensors.torch import load_file
from support.children import Process, wait_until
from support.hub_models import download_model
from support.job_environments import EXPORTS
from train_full_node import ACCUMULATION, BATCH_SIZE, PREEMPTED_AT, read_steps

pytestmark = [pytest.mark.distributed, pytest.mark.long, pytest.mark.alone]

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS_PER_EPOCH = 28
ROWS_PER_FILE = 128  # much smaller files would not be leased to single workers
DEADLINE_SECONDS = 1800


def write_corpus(directory, num_rows):
    directory.mkdir()
    for row in range(num_rows):
        with (directory / f"part-{row // ROWS_PER_FILE:03}.jsonl").open("a") as file:
            print(json.dumps({"row": row, "text": f"Row {row} is{' very' * (row % 5)} short."}), file=file)


@pytest.mark.parametrize("num_ranks", [2, 8], ids=["two", "eight"])
def test_preempted_node_resumes_with_exact_coverage(tmp_path, request, num_ranks):
    download_model(TOKENIZER)
    num_rows = STEPS_PER_EPOCH * (num_ranks + 1) * BATCH_SIZE * ACCUMULATION
    write_corpus(tmp_path / "data", num_rows)
    run = Run(tmp_path, expected_learners=2)
    request.addfinalizer(run.end)

    def join(learner_id, num_ranks):
        address = wait_until(lambda: run.status().get("address"), "the syncer's address")
        command = [sys.executable, "-m", "hf_diloco.cli.main", "join", address, "--token-file", run.directory / "token"]
        command += ["--learner-id", learner_id, "--nproc-per-learner", num_ranks, "--max-restarts", 0]
        command += ["--shutdown-seconds", 600, train_full_node.__file__, TOKENIZER]  # the ranks may share two cores
        log = tmp_path / f"join-{learner_id}.log"
        process = Process(command, log, EXPORTS["cloud"], directory=tmp_path, forks=True)
        request.addfinalizer(process.kill)
        return process

    large, small = join(0, num_ranks), join(1, 1)
    assert large.wait(DEADLINE_SECONDS) == 0, large.tail()
    num_steps_before = len(read_steps(tmp_path / "steps-0-0.jsonl"))
    assert num_steps_before >= PREEMPTED_AT
    (checkpoint,) = tmp_path.glob("out/learner-0/checkpoint-*")
    assert int(checkpoint.name.partition("-")[2]) >= num_steps_before  # The count includes empty steps.
    for process in (join(0, num_ranks), small, run.syncer):
        assert process.wait(DEADLINE_SECONDS) == 0, process.tail()

    assert "whole training stream" not in large.log.read_text()
    for rank in range(num_ranks):
        own = read_steps(tmp_path / f"steps-0-{rank}.jsonl")
        assert len({step["pid"] for step in own}) == 2
        assert [step["adam_step"] for step in own] == list(range(1, len(own) + 1)), "the optimizer state is resumed"
    steps = [step for path in tmp_path.glob("steps-*.jsonl") for step in read_steps(path)]
    times_read = Counter(row for step in steps for row in step["rows"])
    status = run.status()
    (coverage,) = status["coverage"]
    print(f"{times_read.total()} rows read; rows by times read: {Counter(times_read.values())}\n{coverage}")
    assert times_read.total() > num_rows == coverage["num_examples"]
    assert coverage["num_trained"] + coverage["num_repeated"] == times_read.total()
    (source,) = coverage["sources"]
    assert coverage["num_repeated"] >= sum(max(count - source["num_passes"], 0) for count in times_read.values())
    assert source["num_complete_passes"] <= min(times_read[row] for row in range(num_rows))
    assert coverage["num_unread"] == num_rows - len(times_read)
    assert sum(row["tokens_merged"] for row in status["learners"]) == sum(step["num_tokens"] for step in steps)
    saved, exported = (load_file(tmp_path / name / "model.safetensors") for name in ("out", "run/model"))
    torch.testing.assert_close(saved, exported, rtol=0, atol=0)
