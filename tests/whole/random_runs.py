"""In-process runs with seeded random settings, connections, learners and failures."""

from __future__ import annotations

import random
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from children import DEADLINE_SECONDS
from faulty_links import Weather
from in_process_world import RestartWorld, leave_at, parameters, train
from ranked import RankedLearner
from test_restarts import check_tape

from hf_diloco.syncer.disk import saved_run
from hf_diloco.syncer.disk.tape import read_tape


class KillableWorld(RestartWorld):
    """An in-process run whose learners can also be killed and restarted."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self.killed: set[int] = set()  # learners that lost their unmerged steps
        self._mortals: dict[int, tuple[threading.Event, threading.Thread, dict[str, Any]]] = {}

    def start_learner(self, learner_id: int, **options: Any) -> None:
        dies = threading.Event()
        thread = self.start(train, self, learner_id, dies=dies.is_set, **options)
        self._mortals[learner_id] = dies, thread, options

    def kill_learners(self, *learner_ids: int) -> None:
        """Kill the learners that are still running. ``restart_learners`` restarts them."""
        for learner_id in learner_ids:
            self._mortals[learner_id][0].set()
        for learner_id in learner_ids:
            thread = self._mortals[learner_id][1]
            thread.join(DEADLINE_SECONDS)
            assert not thread.is_alive()

    def restart_learners(self) -> None:
        for learner_id, (_, thread, options) in list(self._mortals.items()):
            if thread in self.died:
                self.killed.add(learner_id)
                self.start_learner(learner_id, **options)

    @property
    def killable_learners(self) -> list[int]:
        return list(self._mortals)


def random_run(path: Path, seed: int) -> None:
    """Run two or three learners with syncer restarts, over connections that delay, reorder and drop messages.

    The seed determines whether the learners crash together with the syncer or reconnect after its restart, whether an
    extra learner leaves early, whether the first learner has two ranks, and whether checkpoints share frozen weights.
    """
    rng = random.Random(seed)
    num_learners, num_faults = rng.randint(2, 3), rng.choice([0, 0, 1, 2])
    leaver = num_learners if rng.random() < 0.3 else None
    weather = Weather(
        loss_chance=rng.choice([0.002, 0.01, 0.04]),
        max_down_seconds=rng.choice([0.0, 0.05, 0.2]),
        max_delay_seconds=rng.choice([0.0, 0.002, 0.02]),
    )
    settings: dict[str, Any] = {
        "num_fragments": rng.randint(1, 4),
        "sync_every": rng.randint(2, 8),
        "min_quorum": rng.randint(1, num_learners),
        "max_grace_seconds": rng.choice([0.0, 0.05, 2.0]),
        "wire_format": rng.choice(["fp32", "bf16", "int8", "int4"]),
        "on_arrival": rng.choice(["carry", "carry", "carry", "overwrite"]),
        "checkpoint_every_seconds": rng.choice([0.05, 0.3, 1000.0]),
        "link_timeout_seconds": 3.0,
    }
    steps = rng.randint(80, 250)
    world = KillableWorld(
        path, seed=seed, weather=weather, expected_learners=num_learners + (leaver is not None), **settings
    )
    ranked = RankedLearner(world, 0, steps=steps).start() if random.Random(f"{seed} ranks").random() < 0.4 else None
    for learner_id in range(1 if ranked else 0, num_learners):
        world.start_learner(learner_id, steps=steps, pace_seconds=rng.choice([0.002, 0.004]))
    if leaver is not None:
        world.start(leave_at, world, leaver, rng.randint(5, steps // 2), drain_seconds=DEADLINE_SECONDS, steps=steps)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(saved_run, "_LINK_FROM_BYTES", rng.choice([0, saved_run._LINK_FROM_BYTES]))
        for _ in range(num_faults):
            _inject_fault(world, rng)
        world.join()
    if ranked is not None:
        ranked.check_ranks_agree()
        assert ranked.ended[0] == "finished"
    check_run(world, num_learners, carry=settings["on_arrival"] == "carry")


def _inject_fault(world: KillableWorld, rng: random.Random) -> None:
    """Inject one fault after a few more merges, unless the run ends first."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    wanted = len(world.tape("round")) + rng.randint(1, 40)
    while len(world.tape("round")) < wanted:
        if not world.syncer_thread.is_alive():
            return
        assert time.monotonic() < deadline, "merges no longer come"
        threading.Event().wait(0.002)
    kind = rng.choice(["kill", "stop", "late", "with a learner", "everything"])
    victim = rng.choice(world.killable_learners)
    if kind == "late":
        world.hub.cut(victim)
    if kind == "stop":
        world.syncer.stop()
        world.syncer_thread.join(DEADLINE_SECONDS)
    else:
        world.kill_syncer()
    if all(line["stopped"] for line in world.tape("finish")):  # otherwise the run had just finished
        if kind in ("with a learner", "everything"):
            world.kill_learners(*(world.killable_learners if kind == "everything" else [victim]))
        threading.Event().wait(rng.choice([0.0, 0.1, 0.5]))  # the learners train without a syncer
        world.restart_syncer()
        world.restart_learners()
    if kind == "late":
        threading.Event().wait(rng.choice([0.1, 0.5]))  # the others train without it
        world.hub.heal(victim)


def check_run(world: KillableWorld, num_learners: int, *, carry: bool) -> None:
    first = parameters(world.models[0])
    assert all(torch.equal(parameters(world.models[who]), first) for who in range(1, num_learners))
    values, _, _ = world.syncer.model()
    assert all(torch.equal(values[name], value) for name, value in world.models[0].named_parameters())
    check_tape(world)
    check_applied(world)
    if carry:
        parted = {line["learner_id"] for line in world.tape("leave") if line["for_good"]}
        for row in world.accounts().values():
            if row["learner_id"] not in parted:
                continue  # its last token report was lost with its connection
            given_up = row["tokens_lost"] if row["learner_id"] in world.killed else row["tokens_overwritten"]
            assert row["tokens_merged"] + given_up == pytest.approx(row["tokens_trained"], abs=1), row


def check_applied(world: RestartWorld) -> None:
    """Check that applied fragments match the syncer's digests and that their versions never decrease."""
    digests: dict[tuple[int, tuple[int, int]], str] = {}
    newest: dict[tuple[int, int], tuple[int, int]] = {}
    for line in read_tape(world.directory.tape):
        if line["kind"] == "values":
            initial = line["digests"]
        elif line["kind"] == "round":
            digests[line["fragment_index"], tuple(line["version"])] = line["digest"]
        elif line["kind"] == "recovered":
            for index, fragment in enumerate(line["fragments"]):
                digests[index, (line["incarnation"], fragment["adopted"][1])] = fragment["digest"]
        elif line["kind"] == "applied":
            who = line["learner_id"]
            index = line["fragment_index"]
            version = tuple(line["version"])
            is_initial = version[1] == 0 and (index, version) not in digests
            assert line["digest"] == (initial[index] if is_initial else digests[index, version]), line
            assert version >= newest.get((who, index), (0, 0)), "a learner saw a version go back"
            newest[who, index] = version
    assert {who for who, _ in newest} == world.models.keys()
