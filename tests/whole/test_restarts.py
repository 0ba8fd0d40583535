"""Tests for resuming a crashed syncer from its run directory while the learners keep training."""

import shutil
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from in_process_world import RestartWorld, World, make_model, parameters, train, wait_for_merges
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco import SyncerConfig
from hf_diloco.errors import ConfigError, LearnerRefusedError, MessageError
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import archive_newer_checkpoints, latest_run
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer.service import Syncer
from hf_diloco.syncer.shards.owner import FragmentOwner
from hf_diloco.tools.report.timeline import Timeline

pytestmark = pytest.mark.fast


def check_tape(world: World) -> None:
    """Check that versions increase, that no update is merged twice, and that the digests agree."""
    made: dict[int, dict[tuple[int, int], tuple[str, list[str]]]] = {}
    for line in read_tape(world.directory.tape):
        if line["kind"] == "values":
            made = {index: {(1, 0): (digest, [])} for index, digest in enumerate(line["digests"])}
        elif line["kind"] == "round":
            chain = made[line["fragment_index"]]
            version = tuple(line["version"])
            assert version > max(chain), line
            chain[version] = (line["digest"], [who["update_id"] for who in line["participants"]])
        elif line["kind"] == "recovered":
            for index, fragment in enumerate(line["fragments"]):
                chain = made[index]
                adopted = tuple(fragment["adopted"])
                assert fragment["digest"] == chain[adopted][0], line
                for version in [version for version in chain if version > adopted]:
                    del chain[version]
                chain[line["incarnation"], adopted[1]] = (fragment["digest"], [])
    for chain in made.values():
        merged = [update_id for _, updates in chain.values() for update_id in updates]
        assert len(merged) == len(set(merged)), "an update was merged twice"


def last_digests(world: World) -> list[str]:
    """Return the digest of each fragment's last merge."""
    found = {line["fragment_index"]: line["digest"] for line in world.tape("round")}
    return [digest for _, digest in sorted(found.items())]


@pytest.mark.parametrize("on_arrival", ["carry", "overwrite"])
@pytest.mark.parametrize("seed", range(3))
def test_killed_syncer_resumes(tmp_path: Path, on_arrival: str, seed: int) -> None:
    world = RestartWorld(
        tmp_path, seed=seed, expected_learners=2, num_fragments=3, sync_every=3, on_arrival=on_arrival,
        checkpoint_every_seconds=0.05 if seed else 1000.0,
    )  # fmt: skip
    enough = threading.Event()
    for learner_id in (0, 1):
        world.start(train, world, learner_id, steps=10_000, until=enough)
    before: list[list[str]] = []
    for kill in range(3):
        wait_for_merges(world, 15 * (kill + 1) + seed)
        world.kill_syncer()
        before.append(last_digests(world))
        world.restart_syncer()
    enough.set()
    world.join()
    check_tape(world)
    recovered = world.tape("recovered")
    assert [line["incarnation"] for line in recovered] == [2, 3, 4]
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))
    values, _, _ = world.syncer.model()
    assert all(torch.equal(values[name], value) for name, value in world.models[0].named_parameters())
    adopted = [[fragment["digest"] for fragment in line["fragments"]] for line in recovered]
    assert adopted == before, "it resumes from the last published values"
    if on_arrival == "carry":
        for row in world.accounts().values():
            assert row["tokens_merged"] + row["tokens_overwritten"] == pytest.approx(row["tokens_trained"], abs=1), row
    timeline = Timeline().read(read_tape(world.directory.tape))
    assert [one.what for one in timeline.incidents if one.learner_id is None and one.what != "warned"] == ["died"] * 3
    merged = sum(row["tokens_merged"] for row in world.accounts().values())
    assert timeline.tokens.merged == pytest.approx(merged, abs=2), "the report counts as the syncer does"


@pytest.mark.parametrize("checkpoint_every_seconds", [0.05, 1000.0])
def test_restarted_syncer_keeps_its_outlier_bounds(tmp_path: Path, checkpoint_every_seconds: float) -> None:
    """The bounds are restored from the checkpoint, or from later merges recorded on the tape."""
    world = RestartWorld(
        tmp_path, expected_learners=2, num_fragments=2, sync_every=4, checkpoint_every_seconds=checkpoint_every_seconds
    )
    restarted, poisoned = threading.Event(), threading.Event()

    def poison() -> None:
        if restarted.is_set() and not poisoned.is_set():
            poisoned.set()
            with torch.no_grad():
                for parameter in world.models[1].parameters():
                    parameter.mul_(1e6)

    def rejected_updates() -> list[dict]:
        return [line for line in world.tape("refusal") if "update_id" in line]

    def largest_norm() -> float:
        return max(update["norm"] for line in world.tape("round") for update in line["participants"])

    world.start(train, world, 0, steps=10_000, ends=False)
    world.start(train, world, 1, steps=10_000, ends=False, at=dict.fromkeys(range(1, 10_000), poison))
    wait_for_merges(world, 30)
    world.kill_syncer()
    world.restart_syncer()
    restarted.set()
    wait_until(lambda: rejected_updates() or largest_norm() >= 1e3, "the poison")
    world.syncer.stop()
    world.join()
    assert "times the usual" in rejected_updates()[0]["reason"]
    assert largest_norm() < 1e3


def test_unpublished_merge_survives_a_crash(tmp_path: Path) -> None:
    """The syncer dies after saving a merge and before publishing it."""
    world = RestartWorld(tmp_path, expected_learners=1, num_fragments=2, sync_every=4, checkpoint_every_seconds=1000.0)
    send = world.hub.send
    died = threading.Event()

    def die_before_publishing(learner_ids: list[int], message: Any, payload: Any = None) -> None:
        is_merge = type(message).__name__ == "Publication" and message.version.outer_step >= 8
        if is_merge and not died.is_set():
            died.set()
            world.syncer.dies.set()  # type: ignore[attr-defined]
            raise SystemExit
        send(learner_ids, message, payload)

    world.hub.send = die_before_publishing  # type: ignore[method-assign]
    world.start(train, world, 0, steps=60)
    assert died.wait(DEADLINE_SECONDS)
    world.kill_syncer()
    last = world.tape("round")[-1]
    world.restart_syncer()
    world.join()
    (recovered,) = world.tape("recovered")
    adopted = recovered["fragments"][last["fragment_index"]]
    assert (adopted["adopted"], adopted["digest"]) == (last["version"], last["digest"])
    check_tape(world)
    row = world.accounts()[0]
    assert row["tokens_merged"] == row["tokens_trained"] > 0


@pytest.mark.parametrize("kind", [RuntimeError, MessageError])
def test_error_in_a_merge_ends_the_syncer_and_a_restart_resumes_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: type[Exception]
) -> None:
    world = RestartWorld(tmp_path, expected_learners=1, num_fragments=2, sync_every=4, checkpoint_every_seconds=1000.0)
    merge, error = GlobalState.merge, kind("the merge has failed")

    def fail_afterwards(*args: Any) -> None:
        merge(*args)
        monkeypatch.setattr(GlobalState, "merge", merge)
        raise error

    monkeypatch.setattr(GlobalState, "merge", fail_afterwards)
    world.start(train, world, 0, steps=60)
    world.syncer_thread.join(DEADLINE_SECONDS)
    assert world.failures == [error]
    assert not world.tape("round") + world.tape("refusal")
    world.failures.clear()
    world.kill_syncer()
    world.restart_syncer()
    world.join()
    check_tape(world)
    row = world.accounts()[0]
    assert row["tokens_merged"] == row["tokens_trained"] > 0


def test_error_in_a_message_only_disconnects_its_sender(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(tmp_path, expected_learners=1, num_fragments=2, sync_every=4)
    receive = FragmentOwner.receive

    def fail_once(*_: Any) -> None:
        monkeypatch.setattr(FragmentOwner, "receive", receive)
        raise KeyError("an invalid field")

    monkeypatch.setattr(FragmentOwner, "receive", fail_once)
    world.start(train, world, 0, steps=60)
    world.join()
    assert "an invalid field" in world.tape("leave")[0]["reason"]
    assert world.syncer.status()["state"] == "finished"


def test_late_reconnect_after_syncer_restart_loses_no_steps(tmp_path: Path) -> None:
    world = RestartWorld(tmp_path, expected_learners=2, num_fragments=2, sync_every=8, checkpoint_every_seconds=1000.0)
    for learner_id in (0, 1):
        world.start(train, world, learner_id, steps=10_000, ends=False)
    wait_for_merges(world, 10)
    given_up = [row["tokens_overwritten"] for row in world.accounts().values()]  # updates can expire on a busy machine
    world.hub.cut(0)  # from now on, only learner 1 receives merges
    wait_for_merges(world, len(world.tape("round")) + 6)
    world.kill_syncer()
    before = last_digests(world)
    world.hub.cut(1)
    world.hub.heal(0)
    world.restart_syncer()
    wait_for_merges(world, len(world.tape("round")) + 6)
    world.hub.heal(1)
    count = len(world.tape("round"))
    for _ in range(int(DEADLINE_SECONDS / 0.05)):
        if any(len(line["participants"]) == 2 for line in world.tape("round")[count:]):
            break
        threading.Event().wait(0.05)
    else:
        raise AssertionError("the learner that came late was not merged again")
    world.syncer.stop()
    world.join()
    check_tape(world)
    (recovered,) = world.tape("recovered")
    assert [fragment["digest"] for fragment in recovered["fragments"]] == before
    # Each learner trained far more than 4 H steps while it could not be merged.
    assert [row["tokens_overwritten"] for row in world.accounts().values()] == given_up


def test_lost_token_count_survives_a_syncer_restart(tmp_path: Path) -> None:
    """The count must be preserved even if no merge happens until the run ends."""
    world = RestartWorld(tmp_path, expected_learners=2, num_fragments=2, sync_every=1000, checkpoint_every_seconds=0.05)
    world.start(train, world, 0, steps=400)
    first = world.learner(1, steps=400)
    first.join()
    while not (trained := world.accounts()[1]["tokens_trained"]):
        threading.Event().wait(0.003)
        first.step(tokens=8)
    assert world.accounts()[1]["tokens_lost"] == 0, "it may still be merged"
    first.close()
    num_checkpoints = len(world.tape("checkpoint"))
    while len(world.tape("checkpoint")) < num_checkpoints + 2:  # the first may have started earlier
        threading.Event().wait(0.005)
    world.kill_syncer()
    world.restart_syncer()
    world.start(train, world, 1, steps=400)
    world.join()
    row = world.accounts()[1]
    assert row["tokens_merged"] == 8 * row["steps"]
    assert row["tokens_lost"] == row["tokens_trained"] - row["tokens_merged"] >= trained


def test_finished_run_does_not_restart(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=2, sync_every=4)
    world.start(train, world, 0)
    world.join()
    assert Syncer(SyncerConfig(num_fragments=2), world.hub, world.directory).has_ended


def test_stopped_run_resumes_with_new_processes(tmp_path: Path) -> None:
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4)
    first = world.learner(0, steps=60)
    first.join()
    for _ in range(20):
        threading.Event().wait(0.003)
        first.step(tokens=1)
    wait_for_merges(world, 2)
    first.close()
    world.syncer.stop()
    world.syncer_thread.join(DEADLINE_SECONDS)
    step = latest_run(world.directory).facts.outer_step
    world.settings["eval_every"] = 7
    world.restart_syncer()
    second = world.learner(0, model=make_model(), steps=60)
    second.join()
    assert second.global_step >= step > 0
    assert world.syncer.status()["eval_every"] == 7, "what makes no other run may change"
    assert world.syncer.status()["num_shards"] == 4, "as the first learner said: those who join are told"
    assert all(local.version >= Version(2, 0) for local in second._exchange.state.fragments)
    second.close()
    world.syncer.stop()
    world.join()


def test_syncer_without_checkpoints_rejects_running_learners(tmp_path: Path) -> None:
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4)
    learner = world.learner(0, steps=10_000)
    learner.join()
    world.kill_syncer()
    shutil.rmtree(world.directory.checkpoints)
    shutil.rmtree(world.directory.hourly)
    world.restart_syncer()

    def train_on() -> None:
        for _ in range(int(DEADLINE_SECONDS / 0.005)):
            threading.Event().wait(0.005)
            learner.step(tokens=1)

    with pytest.raises(LearnerRefusedError, match="no checkpoint to resume from") as raised:
        train_on()
    assert raised.value.exit_code == 78, "a restart could train a new model over the learner's checkpoints"
    learner.close()
    world.syncer.stop()
    world.join()


def test_deleted_tape_is_detected(tmp_path: Path) -> None:
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4, rollback_window_seconds=0)
    world.start(train, world, 0, steps=10_000)
    wait_for_merges(world, 3)
    world.kill_syncer()
    world.directory.tape.unlink()
    assert world.directory.has_run
    world.restart_syncer()
    warning = wait_until(lambda: world.tape("warning"), "a warning")[0]["text"]
    assert "The merges after the checkpoint of step 0 are lost" in warning
    (refused,) = wait_until(lambda: world.failures, "the learner, which holds newer values, to be refused")
    assert isinstance(refused, LearnerRefusedError)
    world.syncer.stop()
    world.syncer_thread.join(DEADLINE_SECONDS)


@pytest.mark.parametrize("has_model", [False, True])
def test_run_without_checkpoints_is_refused_and_resumes_from_a_backup(tmp_path: Path, has_model: bool) -> None:
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4, rollback_window_seconds=0)
    train(world, 0, steps=8)
    world.join()
    world.directory.checkpoints.rename(tmp_path / "backup")
    if not has_model:
        shutil.rmtree(world.directory.model)
    tape, num_merges = world.directory.tape.read_bytes(), len(world.tape("round"))
    with pytest.raises(ConfigError, match=r"cannot resume.*Restore a checkpoint from a backup"):
        world.restart_syncer()
    assert world.directory.tape.read_bytes() == tape

    (tmp_path / "backup").rename(world.directory.checkpoints)
    world.syncer = Syncer(SyncerConfig(**world.settings), world.hub, world.directory, may_extend=True)
    world.syncer_thread = world.start(world.syncer.run)
    train(world, 0, steps=16)
    world.join()
    assert len(world.tape("recovered")) == 1
    assert len(world.tape("round")) > num_merges


def test_syncer_restored_from_old_backup_rejects_learners_ahead_of_it(tmp_path: Path) -> None:
    """Accepting these learners would advance the global step beyond the stored parameters."""
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4)
    path, copy = world.directory.path, tmp_path / "copy"
    refused: list[LearnerRefusedError] = []

    def train_on() -> None:
        with pytest.raises(LearnerRefusedError, match=r"is only at step \d+\. Restart the learner") as error:
            train(world, 0, steps=100_000)
        refused.append(error.value)

    learner = world.start(train_on)
    wait_for_merges(world, 4)
    world.kill_syncer()
    shutil.copytree(path, copy)
    world.restart_syncer()
    wait_for_merges(world, 12)
    world.kill_syncer()
    shutil.rmtree(path)
    shutil.copytree(copy, path)
    world.restart_syncer()
    learner.join(DEADLINE_SECONDS)
    assert refused
    newest = max(line["version"][1] for line in world.tape("round"))
    assert world.syncer.status()["outer_step"] == newest, "the clock is that of the values"
    world.syncer.stop()
    world.join()


def test_new_run_starts_at_the_checkpoint_step(tmp_path: Path) -> None:
    """Simulate losing the syncer's disk, after which the first learner resumes from its own checkpoint."""
    world = RestartWorld(tmp_path, expected_learners=2, num_fragments=2, sync_every=4)
    world.start(train, world, 0, steps=60, resumed_at=40)
    wait_until(lambda: world.tape("values"), "the initial values")
    world.start(train, world, 1, steps=60)
    world.join()
    assert min(line["version"][1] for line in world.tape("round")) > 40
    assert world.syncer.status()["outer_step"] == 60
    assert {row["steps"] for row in world.accounts().values()} <= set(range(1, 21))
    check_tape(world)


def test_running_learners_adopt_changed_total_steps(tmp_path: Path) -> None:
    """Simulate the first learner retrying with a smaller batch size, which increases the total steps."""
    world = World(tmp_path, num_fragments=2, sync_every=4)
    first = world.learner(0, steps=20, steps_from_epochs=True)
    first.join()
    wait_for_retry = {10: lambda: wait_until(lambda: len(world.tape("join")) == 3, "the second attempt")}
    world.start(train, world, 1, steps=20, steps_from_epochs=True, at=wait_for_retry)
    wait_until(lambda: len(world.tape("join")) == 2, "the other learner")
    first.close()
    world.start(train, world, 0, steps=40, steps_from_epochs=True)
    world.join()
    assert world.syncer.status()["outer_step"] == 40
    assert world.accounts()[1]["steps"] > 20


def test_rollback_archives_newer_checkpoints(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path)
    for kind in (directory.checkpoints, directory.journal):
        for step in (20, 40, 60):
            (kind / f"step-{step:08d}").mkdir(parents=True)
    archive_newer_checkpoints(directory, 40)
    for kind in (directory.checkpoints, directory.journal):
        assert sorted(path.name for path in kind.iterdir()) == ["step-00000020", "step-00000040"]
        (aside,) = (tmp_path / "gone-back" / kind.name).iterdir()
        assert aside.name.startswith("step-00000060-")
