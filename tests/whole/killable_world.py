"""An in-process run whose learners can be killed, and the checks for its end."""

import threading
from typing import Any

import pytest
import torch
from in_process_world import RestartWorld, parameters, train
from support.children import DEADLINE_SECONDS
from test_restarts import check_tape

from hf_diloco.storage.tape import read_tape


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
            published = initial[index] if is_initial else digests[index, version]
            if line.get("rounding") is None:  # a lagging learner holds an approximation
                assert line["digest"] == published, line
            assert version >= newest.get((who, index), (0, 0)), "a learner saw a version go back"
            newest[who, index] = version
    assert {who for who, _ in newest} == world.models.keys()
