"""Tests that automatically assigned learner ids are unique and stable."""

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from hf_diloco.errors import DiLoCoError
from hf_diloco.learner.identity import Identity, default_state_dir
from hf_diloco.links.port.learner_ids import EarlierId, LearnerIds, Partitions
from hf_diloco.storage.status_file import learners_that_ended_here, write_status

pytestmark = pytest.mark.fast


def test_concurrent_requests_get_distinct_stable_ids(tmp_path):
    def assign(owner):
        return LearnerIds(tmp_path).assign(owner, seen={3})

    LearnerIds(tmp_path).reserve(2)
    with ThreadPoolExecutor(8) as pool:
        ids = list(pool.map(assign, "abcdefgh"))
    assert sorted(ids) == [2, *range(4, 11)]
    assert list(map(assign, "hgfedcba")) == ids[::-1]


def test_replaced_learner_gets_a_new_id(tmp_path):
    ids = LearnerIds(tmp_path)
    assert [ids.assign("old", ()), ids.assign("new", (), wanted=0), ids.assign("old", ())] == [0, 0, 1]
    assert ids.reserve(2, replaceable={0, 1}) == [0, 1]
    assert ids.assign("old", ()) == 2


def test_only_one_clone_of_a_disk_takes_over_its_id(tmp_path):
    ids = LearnerIds(tmp_path)
    earlier = EarlierId(ids.assign("original", ()), "original")
    assert [ids.assign(name, (), earlier=earlier) for name in ("clone", "second clone", "original")] == [0, 1, 2]


def test_new_machine_avoids_the_partitions_of_starting_and_training_learners(tmp_path):
    assign = partial(LearnerIds(tmp_path).assign, seen=(), partitions=Partitions(3, connected=()))
    assert list(map(assign, "abcad")) == [0, 1, 2, 0, 4]
    assert assign("e", partitions=Partitions(3, connected=(0, 4, 2), silent=(4,))) == 7
    assert assign("surplus", partitions=Partitions(3, connected=(0, 7, 2), are_leased=True)) == 5


def test_launch_skips_joined_ids_and_keeps_its_own(tmp_path):
    ids = LearnerIds(tmp_path)
    assert ids.reserve(1) == [0]
    assert ids.assign("joined", ()) == 1
    assert ids.reserve(2) == ids.reserve(2, replaceable={0, 1, 2}) == [0, 2]
    assert ids.assign("joined", ()) == 1


def test_launch_may_replace_only_learners_that_ended_on_its_machine(tmp_path):
    path = tmp_path / "status.json"
    assert learners_that_ended_here(path) == set()
    learners = [
        {"learner_id": 0, "host": f"{socket.gethostname()}, pid 7", "state": "absent"},
        {"learner_id": 1, "host": f"{socket.gethostname()}, pid 7", "state": "training"},
        {"learner_id": 2, "host": "another", "state": "absent"},
    ]
    write_status(path, {"state": "stopped", "learners": learners})
    assert learners_that_ended_here(path) == {0}


def test_corrupt_id_file_is_reported(tmp_path):
    (tmp_path / "learner_ids.json").write_text("[")
    with pytest.raises(DiLoCoError, match=r"learner_ids\.json.*Delete it"):
        LearnerIds(tmp_path).assign("a", ())


@contextlib.contextmanager
def hold_identity(state_dir, command=()):
    with contextlib.closing(Identity(state_dir, command)) as identity:
        yield identity.name


def test_identity_is_reused_only_after_release(tmp_path):
    with hold_identity(tmp_path) as first:
        with hold_identity(tmp_path) as second:
            assert first != second
        with hold_identity(tmp_path) as third:
            assert third == second


def test_commands_keep_their_identities_in_any_order(tmp_path):
    with hold_identity(tmp_path, ["a.py"]) as first, hold_identity(tmp_path, ["b.py"]) as second:
        pass
    with hold_identity(tmp_path, ["b.py"]) as repeated, hold_identity(tmp_path, ["a.py", "--new"]) as edited:
        assert (edited, repeated) == (first, second)


def test_state_directory_survives_an_upgrade_and_a_token_rotation(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    named_by_token = default_state_dir("", "old secret")
    named_by_token.mkdir(parents=True)
    names = []
    for path in (lambda: named_by_token, *(partial(default_state_dir, "abc", one) for one in ("old secret", "new"))):
        with hold_identity(path()) as name:
            names.append(name)
    assert len(set(names)) == 1
    assert default_state_dir("another", "new") != default_state_dir("abc", "new")
