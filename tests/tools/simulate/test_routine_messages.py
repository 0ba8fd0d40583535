"""Tests in virtual time that what the syncer keeps between two visits to all learners does not change a run."""

import pytest
from pairs.jobs import Incident, Job, Machine
from pairs.runs import JobRun

from hf_diloco.data.leases.ledger import DataLedger
from hf_diloco.protocol.syncer.rounds import Rounds

pytestmark = pytest.mark.fast


def outcome(unit, length, upload_seconds, kind):
    fast = {"num_examples": 100, "upload_seconds": 0.0, "download_seconds": 0.0}
    machines = (
        Machine(**fast, step_seconds=1.0),
        Machine(**fast, step_seconds=1.3, incident=Incident(kind, 10, 15)),
        Machine(num_examples=100, step_seconds=0.9, upload_seconds=upload_seconds, download_seconds=upload_seconds / 5),
    )
    run = JobRun(Job(unit=unit, length=length, machines=machines, num_fragments=3))
    run.run(1000)
    assert run.is_over
    return run.saved_at, run.syncer.ledger.num_merges, run.syncer.ledger.tokens_merged


@pytest.mark.parametrize("job", [("epochs", 1, 0.0, "crash"), ("tokens", 100, 40.0, "preemption")])
def test_run_is_the_same_if_every_message_recomputes_everything(job, monkeypatch):
    expected = outcome(*job)
    monkeypatch.setattr(Rounds, "_is_routine", lambda *_: False)
    pending_of = DataLedger._pending_of

    def recounted(ledger, dataset):
        ledger._pending.clear()
        ledger._active_readers.clear()
        return pending_of(ledger, dataset)

    monkeypatch.setattr(DataLedger, "_pending_of", recounted)
    assert outcome(*job) == pytest.approx(expected)
