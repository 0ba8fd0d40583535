"""Tests for recognizing the checkpoints and parameters of another history."""

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.protocol.ancestry import Ancestry, Fork, Relation
from hf_diloco.protocol.messages import Hello, Version
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.history.history_check import refusal_of_checkpoint, refusal_of_running

pytestmark = pytest.mark.fast

ANCESTRY = Ancestry(
    "b",
    (
        Fork("branch", "a", 10, 2),
        Fork("rollback", "b", 20, 4),
        Fork("rollback", "b", 50, 6),
        Fork("restore", "b", 60, 100),
    ),
)


def hello(held=(), **fields):
    return Hello(incarnation="x", host="", shapes=(("w", (4,)),), constants_digest="", total_steps=900,
                 num_shards=None, library_version="", global_step=0, held=held, **fields)  # fmt: skip


@pytest.mark.parametrize(
    ("run_key", "step", "expected"),
    [
        ("", 99, Relation.OWN),
        ("a/0/9", 5, Relation.PARENT),
        ("c/6/9", 5, Relation.FOREIGN),
        ("b/0/9", 20, Relation.OWN),
        ("b/0/9", 21, Relation.UNDONE),
        ("b/4/9", 50, Relation.OWN),
        ("b/4/9", 51, Relation.UNDONE),
        (ANCESTRY.run_key(9), 99, Relation.OWN),
    ],
)
def test_checkpoint_is_judged_by_the_rollbacks_after_it(run_key, step, expected):
    assert ANCESTRY.relation(run_key, step) is expected


def test_run_key_depends_on_the_length_but_not_on_its_type():
    assert ANCESTRY.run_key(2) == ANCESTRY.run_key(2.0)
    assert len({ANCESTRY.run_key(length) for length in (2, 2.05, 20, 200.0)}) == 4


@pytest.mark.parametrize(
    ("run_key", "version", "reason"),
    [
        ("c/0/9", (100, 5), "another run"),
        ("a/0/9", (1, 5), "another run"),
        ("b/4/9", (5, 55), "rolled back while"),
        ("b/6/9", (100, 71), "only at step 70"),
    ],
)
def test_running_learner_of_another_history_is_refused(run_key, version, reason):
    refusal = refusal_of_running(hello((Version(*version),), run_key=run_key), ANCESTRY, 70)
    assert reason in refusal.reason
    assert refusal.is_run_lost == (reason == "another run")


@pytest.mark.parametrize("version", [(0, 0), (7, 500), (100, 70)])
def test_running_learner_rejoins_after_a_restore(version):
    assert refusal_of_running(hello((Version(*version),), run_key="b/6/9"), ANCESTRY, 70) is None


@pytest.mark.parametrize(
    ("run_key", "began_at", "outer_step", "is_refused"),
    [
        ("c/0/9", 0, 0, True),
        ("c/0/9", 0, 298, True),
        ("c/0/9", 100, 0, True),
        ("c/0/9", 100, 298, False),
        ("c/0/9", 298, 0, False),
        ("b/6/9", 0, 0, False),
        ("", 0, 0, True),
        ("", 100, 0, True),
        ("", 300, 0, False),
        ("", 0, 298, False),
    ],
)
def test_newer_checkpoint_of_a_lost_run_is_not_replaced(run_key, began_at, outer_step, is_refused):
    run_spec = RunSpec.from_first(SyncerConfig(sync_every=8), 0, hello(resumed_at=began_at))
    refusal = refusal_of_checkpoint(hello(run_key=run_key, resumed_at=300), ANCESTRY, run_spec, outer_step)
    assert bool(refusal) == is_refused
