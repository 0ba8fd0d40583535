"""Tests that a learner with only an address and a token gets an id from the syncer's port, and keeps it."""

import contextlib
import shutil
import socket
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch.distributed as dist
from accelerate import Accelerator
from trainers import make_trainer

from hf_diloco import DiLoCoCallback, DiLoCoPlugin, last_checkpoint, shard_dataset
from hf_diloco.errors import AuthenticationError, ConfigError, JoinError
from hf_diloco.integrations.loop.attached import detach
from hf_diloco.integrations.shared.setup import learner_id
from hf_diloco.integrations.shared.setup.learner_id import become_learner
from hf_diloco.learner import identity
from hf_diloco.links.port.acceptor import Acceptor
from hf_diloco.links.port.learner_ids import LearnerIds
from hf_diloco.storage.status_file import write_status

pytestmark = pytest.mark.distributed

TOKEN = "ab" * 32


@pytest.fixture
def syncer(tmp_path, monkeypatch):
    """Yield a syncer's port that has assigned id 0. `exit_learners` has the effect of ending their processes."""
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    (run_dir / "run-id").write_text("0123abcd")
    LearnerIds(run_dir).assign("another machine", ())

    def show(state=None, **values):
        learners = [{"learner_id": 1, "state": state}] if state else []
        write_status(run_dir / "status.json", {"state": "training", "learners": learners, **values})

    show()
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.ExitStack() as exits:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        for name, value in {"SYNCER": address, "TOKEN": TOKEN, "TRANSPORT": "direct"}.items():
            monkeypatch.setenv(f"HF_DILOCO_{name}", value)
        monkeypatch.setattr(learner_id, "atexit", Mock(register=exits.callback))
        with contextlib.closing(Acceptor(listener, TOKEN, None, run_dir / "status.json", Mock())) as acceptor:
            acceptor.start()
            yield SimpleNamespace(address=address, run_dir=run_dir, show=show, exit_learners=exits.close)


def start_learner(**settings):
    """Return the id that a new process gets."""
    learner_id._assigned.clear()
    return DiLoCoPlugin(**settings)._resolve_learner_id()


def write_checkpoint():
    path = Path("out/learner-1/checkpoint-3")
    path.mkdir(parents=True)
    (path / "trainer_state.json").write_text("{}")
    return str(path)


def test_learners_get_distinct_ids_and_find_them_again(syncer):
    assert [start_learner(), start_learner()] == [1, 2]
    syncer.exit_learners()
    assert [start_learner(), start_learner(), start_learner()] == [1, 2, 3]


def test_all_parts_of_a_script_use_one_id(syncer, tmp_path):
    assert write_checkpoint() == last_checkpoint("out")
    rows = list(range(9))
    assert list(shard_dataset(rows, num_shards=3)) == list(shard_dataset(rows, num_shards=3, shard=1))
    assert make_trainer(tmp_path, DiLoCoCallback()).args.output_dir.endswith("learner-1")
    plugin, accelerator = DiLoCoPlugin(), Accelerator(cpu=True)
    plugin.attach(accelerator)
    detach(accelerator)
    assert plugin.learner_id == 1


def test_callback_takes_the_settings_as_arguments(syncer, tmp_path, monkeypatch):
    for name in ("HF_DILOCO_SYNCER", "HF_DILOCO_TOKEN"):
        monkeypatch.delenv(name)
    trainer = make_trainer(tmp_path, DiLoCoCallback(syncer=syncer.address, token=TOKEN))
    assert trainer.args.output_dir.endswith("learner-1")
    assert write_checkpoint() == last_checkpoint("out")


def test_restored_syncer_leaves_a_forgotten_id_to_its_learner(syncer):
    path = syncer.run_dir / "learner_ids.json"
    mirrored = path.read_bytes()
    assert start_learner() == 1
    for num_restores, new_id in ((1, 1000), (2, 2000)):
        path.write_bytes(mirrored)
        LearnerIds(syncer.run_dir).skip_lost_ids(num_restores)
        assert start_learner() == new_id
    syncer.exit_learners()
    assert [start_learner() for _ in range(4)] == [1, 1000, 2000, 2001]


@pytest.mark.parametrize(
    ("situation", "expected", "has_advice"),
    [("same disk", 1, False), ("running", 2, False), ("connected", 2, False), ("shared", 2, True), ("copy", 2, True)],
)
def test_new_host_name_keeps_the_id_only_if_it_is_free(syncer, monkeypatch, caplog, situation, expected, has_advice):
    assert start_learner() == 1
    syncer.show("training" if situation == "connected" else "absent")
    if situation != "running":
        syncer.exit_learners()
    if situation == "copy":
        monkeypatch.chdir(shutil.copytree("runs", Path("copy/runs")).parent)
    mount = Mock(mountpoint="/", fstype="lustre" if situation == "shared" else "ext4")
    monkeypatch.setattr(identity.psutil, "disk_partitions", lambda all: [mount])
    monkeypatch.setattr(identity, "socket", Mock(gethostname=lambda: "another-name"))
    assert start_learner() == expected
    assert ("HF_DILOCO_LEARNER_ID=1" in caplog.text) == has_advice
    syncer.exit_learners()
    assert start_learner() == expected


@pytest.mark.parametrize(("state", "expected"), [("training", 2), ("absent", 1)])
def test_copied_directory_keeps_its_id_only_if_that_is_free(syncer, monkeypatch, state, expected):
    assert start_learner() == 1
    syncer.show(state)
    monkeypatch.chdir(shutil.copytree("runs", Path("copy/runs")).parent)
    for _ in range(2):
        assert start_learner() == expected
        syncer.exit_learners()


@pytest.mark.parametrize("has_device_files", [True, False])
def test_evicted_id_stays_with_its_device(syncer, monkeypatch, has_device_files):
    def start_on(device):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", device)
        return start_learner()

    assert [start_on("0"), start_on("1")] == [1, 2]
    syncer.exit_learners()
    syncer.show(evictions=[(1, "bad GPU")])
    if not has_device_files:  # as in release 0.10.0
        for path in Path("runs").rglob("devices-*"):
            path.unlink()
    assert [start_on("1"), start_on("0")] == [2, 1]
    syncer.exit_learners()
    assert [start_on("2"), start_on("3"), start_on("0")] == [2, 3, 1]


@pytest.mark.parametrize(("coverage", "first"), [([], 4), ([{"dataset": "leased"}], 10_000)])
def test_replacements_get_the_partitions_that_lack_a_reader(syncer, coverage, first):
    states = ["training", "absent", "training", "left"]
    learners = [{"learner_id": number, "state": state} for number, state in enumerate(states)]
    syncer.show(num_partitions=4, learners=learners, coverage=coverage)
    assert [start_learner(), start_learner()] == [first + 1, first + 3]
    LearnerIds(syncer.run_dir).skip_lost_ids(1)
    assert start_learner() % 10_000 == 1001


def test_other_ranks_get_the_id_without_a_token(syncer, monkeypatch):
    store = dist.TCPStore("127.0.0.1", 0, is_master=True)
    for name, value in {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port)}.items():
        monkeypatch.setenv(name, value)
    assert start_learner() == 1
    monkeypatch.setenv("RANK", "1")
    assert start_learner(token=None) == 1


def test_ranks_that_cannot_form_a_learner_are_refused(syncer, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ConfigError, match="cannot share an id"):
        start_learner()
    with pytest.raises(ConfigError, match="use_cpu=True"):
        become_learner(DiLoCoPlugin())


def test_wrong_token_and_unusable_directory_are_explained(syncer):
    with pytest.raises(AuthenticationError, match="Each run has its own"):
        start_learner(token="cd" * 32)
    Path("runs").touch()
    with pytest.raises(JoinError, match=r"writable directory.*HF_DILOCO_LEARNER_ID"):
        start_learner()
