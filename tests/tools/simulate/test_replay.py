"""Tests for replaying a run in which one learner is killed and another joins late."""

import copy
import threading
from functools import partial

import pytest
import torch
from support.children import wait_until
from support.in_process import InProcessHub
from torch import nn
from whole.in_process_world import RestartWorld, World, make_model, parameters, train

from hf_diloco import SyncerConfig
from hf_diloco.errors import DiLoCoError
from hf_diloco.launcher.outcome import RunResult, progress_lines
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.protocol.syncer.damping import damper
from hf_diloco.protocol.syncer.damping.control import WhiteningPlan
from hf_diloco.storage.saved_run import History, latest_run
from hf_diloco.storage.status_file import as_status
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer.export.model_directory import export_checkpoint
from hf_diloco.tools.simulate.cluster import Cluster
from hf_diloco.tools.simulate.recording import Recording
from hf_diloco.tools.simulate.replay import Replay
from hf_diloco.tools.simulate.taped_run import run_on_tape

pytestmark = pytest.mark.fast

STEPS = 40


class Threads:
    """Runs the learners of a replay as threads."""

    def __init__(self, model, script=None):
        self._script = script or partial(train, steps=STEPS, pace_seconds=0)
        self.hub = InProcessHub()
        self.models = {}
        self.failures = []
        self._model = model
        self._threads, self._deaths = {}, {}
        self.num_started = 0

    def learner(self, *args, **options):
        """Create a learner that sends a heartbeat before its initial parameters, as one with a large model does."""
        learner = World.learner(self, *args, **options)
        supply = learner._supply
        learner._supply = lambda: (learner.report_alive(), supply())
        return learner

    def start(self, learner_id):
        self.num_started += 1
        death = self._deaths[learner_id] = threading.Event()
        thread = threading.Thread(target=self._run, args=(learner_id, death), daemon=True)
        self._threads[learner_id] = thread
        thread.start()

    def _run(self, learner_id, death):
        try:
            self._script(self, learner_id, dies=death.is_set, model=copy.deepcopy(self._model))
        except SystemExit:
            pass
        except BaseException as error:
            self.failures.append(error)

    def kill(self, learner_id):
        self._deaths[learner_id].set()
        self._threads[learner_id].join(60)

    def exit_message(self, learner_id):
        return None if self._threads[learner_id].is_alive() else repr(self.failures)

    def end(self):
        for learner_id in self._threads:
            self.kill(learner_id)


@pytest.fixture(scope="module", params=["carry", "overwrite"])
def run(request, tmp_path_factory):
    """Record a run with three learners, in which one learner restarts and another joins late."""
    path = tmp_path_factory.mktemp("run")
    world = World(path, expected_learners=2, num_fragments=3, sync_every=12, on_arrival=request.param)
    model, death = make_model(), threading.Event()  # created once, because threads share the random seed

    def live(learner_id, **options):
        train(world, learner_id, steps=STEPS, model=copy.deepcopy(model), **options)

    def killable():
        try:
            live(1, at={14: death.set}, dies=death.is_set)
        except SystemExit:
            live(1)

    def wait_for_starts(learner_id, number):
        def count():
            return sum(learner_id in line["learner_ids"] for line in world.tape("begin"))

        wait_until(lambda: count() == number, f"beginning {number} of learner {learner_id}")

    def late():
        world.start(live, 2)
        wait_for_starts(2, 1)

    world.start(live, 0, at={9: late, 25: lambda: wait_for_starts(1, 2)}, pace_seconds=0.01)
    world.start(killable)
    world.join()
    return read_tape(world.directory.tape), world


def replay(tape, model=None, script=None):
    threads = Threads(model or make_model(), script)
    replay = Replay(Recording(tape), threads.hub, threads)
    try:
        replay.run()
    finally:
        threads.end()
    return replay, threads


def test_replay_is_bitwise_identical(run):
    tape, world = run
    processes = [line["incarnation"] for line in tape if line["kind"] == "join" and line["learner_id"] == 1]
    assert len(processes) == 2
    again, threads = replay(tape)
    expected, _, _ = world.syncer.model()
    found = again.state.tensors()
    assert all(torch.equal(found[name], value) for name, value in expected.items())
    assert torch.equal(parameters(threads.models[0]), parameters(world.models[0]))


CHANGED = {"sync_every": 4, "wire_format": "int4", "outer_lr": 0.6, "outer_momentum": 0.2, "merge": "average"}


@pytest.mark.parametrize("changed", [{}, CHANGED], ids=["same settings", "other settings"])
def test_replay_reproduces_a_syncer_restart(tmp_path, changed):
    """The restart discards the momentum accumulated since the last checkpoint. One learner also disconnects briefly."""
    world = RestartWorld(tmp_path, expected_learners=2, num_fragments=3, sync_every=6, outer_momentum=0.5)
    model = make_model()

    def restart():
        world.kill_syncer()
        world.settings |= changed
        world.restart_syncer()
        wait_until(lambda: len(world.tape("recovered")) == 1, "the next syncer")

    for learner_id, at in enumerate([{20: restart}, {8: lambda: world.hub.cut(1), 12: lambda: world.hub.heal(1)}]):
        live = {"steps": STEPS, "model": copy.deepcopy(model), "at": at, "pace_seconds": 0.01}
        world.start(lambda learner_id=learner_id, live=live: train(world, learner_id, **live))
    world.join()
    again, threads = replay(read_tape(world.directory.tape))
    assert {version.incarnation for version in again.state.versions} == {2}
    assert torch.equal(parameters(threads.models[0]), parameters(world.models[0]))


def test_replay_reproduces_the_return_of_a_diverged_learner(tmp_path):
    world, model = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4), make_model()

    def heal():
        wait_until(lambda: len({line["fragment_index"] for line in world.tape("round")}) == 2, "merges without it")
        world.hub.heal(1)

    for learner_id, at in enumerate([{}, {1: lambda: world.hub.cut(1), 36: heal}]):
        live = {"steps": STEPS, "model": copy.deepcopy(model), "at": at}
        world.start(lambda learner_id=learner_id, live=live: train(world, learner_id, **live))
    world.join()
    assert any(line.get("keeps_local") for line in world.tape("applied"))
    assert any(0 < line["shares"][2] < 1 for line in world.tape("round"))
    _, threads = replay(read_tape(world.directory.tape))
    assert torch.equal(parameters(threads.models[1]), parameters(world.models[1]))


def changed(tape, kind, number=0):
    """Copy the tape, and return the copy and one of its events for the test to modify."""
    tape = copy.deepcopy(tape)
    return tape, [line for line in tape if line["kind"] == kind][number]


def test_first_differing_merge_is_reported(run):
    tape, _ = run
    tape, line = changed(tape, "round", 5)
    line["participants"][0]["tokens"] += 8
    with pytest.raises(DiLoCoError, match=rf"\(line {tape.index(line) + 1}\): learner"):
        replay(tape)


def test_digest_mismatch_is_reported(run):
    tape, line = changed(run[0], "round", 7)
    line["digest"] = "0" * 32
    with pytest.raises(DiLoCoError, match=rf"\(line {tape.index(line) + 1}\): the parameters differ.*rounding"):
        replay(tape)
    line["participants"][0]["norm"] *= 2
    with pytest.raises(DiLoCoError, match=r"update differs from the tape by 50\.00%, so it trained differently"):
        replay(tape)


def test_version_that_was_pending_at_a_reconnect_is_applied_at_its_reported_step(run):
    tape = list(run[0])
    join = next(line for line in tape if line["kind"] == "join" and line["learner_id"] == 0)
    applied = next(line for line in tape if line["kind"] == "applied" and line["learner_id"] == 0 and line["at_step"])
    held = [[0, 0, 0]] * 3
    held[applied["fragment_index"]] = [*applied["version"], 0]
    tape.insert(tape.index(applied), join | {"held": held})
    found, expected = ([*map(list, Recording(lines).processes[0][0].operations)] for lines in (tape, run[0]))
    assert found == expected


def test_mismatched_shape_is_reported(run):
    with pytest.raises(DiLoCoError, match=r"script differs .*'0.bias' of shape"):
        replay(run[0], nn.Linear(4, 2))


def test_truncated_tape_can_be_replayed(run):
    rounds = [number for number, line in enumerate(run[0]) if line["kind"] == "round"]
    tape = run[0][: rounds[len(rounds) // 2] + 1]
    again, _ = replay(tape)
    digests = {line["fragment_index"]: line["digest"] for line in tape if line["kind"] == "round"}
    assert [again.state.digests[index] for index in digests] == list(digests.values())


def test_replaying_simulated_tape_trains_a_real_model(tmp_path):
    failures = {"chip_hours_between_failures": 0.01, "restart_seconds": 9}
    cluster = Cluster(num_chips=3, chips_per_slice=1, num_learners=3, **failures)
    config = SyncerConfig(total_steps=STEPS, num_fragments=3, sync_every=12, expected_learners=3, num_shards=4)
    for _ in run_on_tape(cluster, config, tmp_path / "tape.jsonl"):
        pass
    tape = read_tape(tmp_path / "tape.jsonl")
    again, threads = replay(tape)
    deaths = sum(line["kind"] == "leave" and not line["for_good"] for line in tape)
    assert threads.num_started == 3 + deaths > 3
    versions = {line["fragment_index"]: tuple(line["version"]) for line in tape if line["kind"] == "round"}
    assert dict(enumerate(again.state.versions)) == versions
    final = torch.cat([again.state.tensors()[name].flatten() for name, _ in make_model().named_parameters()])
    assert torch.equal(parameters(threads.models[0]), final)
    assert not torch.equal(final, parameters(make_model()))


def wander(world, learner_id, *, model, is_done, dies=lambda: False):
    """Take large random steps with AdamW, until ``is_done`` accepts their number."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1, weight_decay=1.0)
    learner = world.learner(learner_id, model=model, steps=10**6, optimizer=optimizer, step=StepSpec(is_scalable=True))
    generator = torch.Generator().manual_seed(learner_id)
    learner.join(interrupted=dies)
    num_steps = 0
    while not (dies() or is_done(learner_id, num_steps)):
        model.weight.grad = torch.randn(model.weight.shape, generator=generator)
        optimizer.step()
        learner.step(tokens=8)
        num_steps += 1
    learner.finish(interrupted=dies)


def test_damped_run_replays_and_its_tape_tells_the_rate_to_resume_with(tmp_path, monkeypatch):
    monkeypatch.setattr(damper, "plan_whitening", lambda *_, **__: WhiteningPlan(1, 0.0))
    world = World(tmp_path, expected_learners=2, min_quorum=2, sync_every=8)
    model, last_steps = nn.Linear(48, 48, bias=False), {}

    def has_damped_twice(learner_id, num_steps):
        last_steps[learner_id] = num_steps
        threading.Event().wait(0.003)  # a step takes time
        return sum(bool(line.get("damping") and line.get("update_size")) for line in world.tape("round")) >= 2

    for learner_id in range(2):
        world.start(wander, world, learner_id, model=copy.deepcopy(model), is_done=has_damped_twice)
    world.join()
    tape = read_tape(world.directory.tape)
    again, _ = replay(tape, model, partial(wander, is_done=lambda who, num_steps: num_steps == last_steps[who]))
    assert torch.equal(again.state.tensors()["weight"], world.syncer.model()[0]["weight"])

    first = next(index for index, line in enumerate(tape) if line.get("damping"))
    history = History(known_learners=set(), gone_learners=set(), incarnation=0).read(tape[: first + 1])
    assert history.rate_factor == tape[first]["damping"][0] < 1
    assert history.read([tape[first] | {"damping": None}]).rate_factor == 1


def test_totals_of_damping_survive_a_crash_and_reach_the_summary_and_the_card(tmp_path, monkeypatch):
    monkeypatch.setattr(damper, "plan_whitening", lambda *_, **__: WhiteningPlan(1, 0.0))
    world = RestartWorld(tmp_path, expected_learners=2, min_quorum=2, sync_every=8)
    model = nn.Linear(48, 48, bias=False)

    def num_damped(incarnation):
        return sum(bool(line.get("damping")) and line["version"][0] == incarnation for line in world.tape("round"))

    def has_damped_after_restart(*_):
        threading.Event().wait(0.003)  # a step takes time
        return num_damped(incarnation=2) > 0

    for learner_id in range(2):
        world.start(wander, world, learner_id, model=copy.deepcopy(model), is_done=has_damped_after_restart)
    wait_until(lambda: num_damped(incarnation=1), "a damped merge")
    world.kill_syncer()
    world.restart_syncer()
    world.join()
    status = as_status(world.syncer.status())
    assert status.merges_damped == num_damped(1) + num_damped(2)
    assert status.damping.startswith(f"{status.merges_damped} of {status.merges} merges whitened, and ")
    result = RunResult(finished=True, failed_learners={}, model_dir=None, resumable=False)
    assert f"Damping: {status.damping}" in progress_lines(result, status, 0.0)
    assert f"- damping: {status.damping}\n" in (world.directory.model / "README.md").read_text()
    export_checkpoint(latest_run(world.directory), tmp_path / "export")
    assert f"- damping: {status.damping}\n" in (tmp_path / "export" / "README.md").read_text()
