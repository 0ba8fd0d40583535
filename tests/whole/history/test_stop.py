"""Tests for `hf-diloco stop`. The simulation and tests/cli/test_join.py check that it loses no step."""

import pytest
import typer
from in_process_world import World
from support.children import wait_until

from hf_diloco.cli.commands.stop import stop
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast


class LockingSyncer(Syncer):
    def run(self):
        with self._directory:
            super().run()


def test_stop_gives_up_on_a_stuck_learner_and_says_so(tmp_path, capsys):
    StopRequest(RunDirectory(tmp_path / "run").path).write(0)  # was meant for an earlier syncer
    world = World(tmp_path, syncer_class=LockingSyncer, num_fragments=2)
    learner = world.learner(0)
    assert learner.join()
    learner.step(tokens=8)
    wait_until(lambda: world.directory.load_status().tokens.pending, "the report of the step")
    with pytest.raises(typer.Exit):
        stop(world.directory.path, timeout_seconds=0.1)
    learner.close()
    world.join()
    assert "Learner 0 has 8 tokens that were not merged" in capsys.readouterr().out
    assert "stops without learners [0]" in world.directory.tape.read_text()
