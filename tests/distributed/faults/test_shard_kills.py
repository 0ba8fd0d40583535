"""Tests that a run with a sharded syncer recovers when a shard, the coordinator or all processes are killed."""

import signal
import sys

import pytest
from processes import SYNCER
from safetensors.torch import load_file
from support.children import Process, wait_until

from hf_diloco.algorithm.codec import digest
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.syncer.status.accounting import Account
from hf_diloco.tools.chaos.report import accounting_errors

pytestmark = [pytest.mark.distributed, pytest.mark.long]


@pytest.mark.extended
def test_every_token_is_accounted_for(start_run, tmp_path, request):
    run = start_run(syncer_shards=2, num_fragments=4, sync_every=4, checkpoint_every_seconds=2, link_timeout_seconds=30)
    pause = tmp_path / "pause"  # keeps the learner from finishing while processes restart

    def start_shard():
        environment = run.learner_environment(0)
        words = ["shard", environment["HF_DILOCO_SYNCER"], "--index", 1, "--shard-dir", tmp_path / "shard"]
        token = {"HF_DILOCO_TOKEN_FILE": environment["HF_DILOCO_TOKEN_FILE"]}
        process = Process([sys.executable, *SYNCER, *words], tmp_path / "shard.log", token, rpc_role="courier")
        request.addfinalizer(process.kill)
        return process

    def train_until_merged(fragment_index):
        since = len(run.rounds())
        pause.unlink(missing_ok=True)
        run.wait_for_rounds(2, lambda line: line["fragment_index"] == fragment_index, "merges", since=since)
        pause.touch()

    def await_event(kind, count):
        wait_until(lambda: sum(line["kind"] == kind for line in run.tape()) >= count, f"{count} {kind} events")

    shard, learner = start_shard(), run.start_learner(0, step_seconds=0.4, max_steps=160, hang_while=pause)
    train_until_merged(1)

    shard.kill()
    train_until_merged(0)
    shard = start_shard()
    await_event("shard", 2)
    train_until_merged(1)

    run.syncer.kill()
    run.start_syncer()
    await_event("join", 2)
    train_until_merged(1)

    for process in (shard, learner, run.syncer):
        process.signal(signal.SIGKILL)
    for process in (shard, learner, run.syncer):
        process.wait()
    pause.unlink()
    run.start_syncer()
    shard = start_shard()
    learner = run.start_learner(0, max_steps=160)
    for process in (learner, run.syncer, shard):
        assert process.wait() == 0, process.tail()

    accounts = [Account(**values) for values in latest_run(RunDirectory(run.directory)).facts.accounts]
    assert accounting_errors(run.tape(), accounts, survivors=[0]) == []
    exported = load_file(run.directory / "model" / "model.safetensors")
    assert {name: digest(value) for name, value in exported.items()} == run.result(0)["digests"]
