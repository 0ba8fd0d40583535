"""Tests that diverged models are averaged exactly, even if one is merged while another is still in transit."""

import pytest
import torch
from tools.simulate.test_replay import STEPS, replay
from tools.simulate.test_slow_links import NUM_FRAGMENTS, Counting, speed

from hf_diloco import SyncerConfig
from hf_diloco.core.settings import config_to_dict
from hf_diloco.storage import events
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast


class Striding(Counting):
    def __init__(self, stride):
        super().__init__()
        self._stride = stride

    def end_step(self):
        self.values += self._stride
        return 1


def run_apart(links, returns):
    """Return a run and its tape. Its learners take all their steps during outages that last ``returns`` seconds."""
    tape = []
    config = SyncerConfig(
        total_steps=STEPS,
        num_fragments=NUM_FRAGMENTS,
        num_shards=4,
        expected_learners=len(links),
        wire_format="fp32",
        link_timeout_seconds=2000,
        finish_wait_seconds=2000,
    )
    models = [Striding(1 + learner_id / 4) for learner_id in range(len(links))]
    run = VirtualRun(config, models, [*map(speed, links)], lambda kind, **fields: tape.append({"kind": kind, **fields}))
    start = events.Start(config=config_to_dict(run.run_spec.config))
    tape += map(events.to_line, [start, run.run_spec.layout_event(is_simulated=True)])
    run.run(until=2)
    for learner_id, seconds in enumerate(returns):
        run.cut(learner_id, seconds)
    run.run()
    tape.append(events.to_line(events.Finish(merges=run.participants.total(), stopped=False)))
    return run, tape


def rebased_weights(tape):
    return [weight for line in tape if line.get("rebase") for _, weight in line["rebase"][0]]


@pytest.mark.parametrize(
    ("links", "returns", "weight"),
    [((30, 0.1, 100), (110, 100, 100), 1), ((0.1, 100, 100, 200), (100, 110, 110, 100), 1 / 3)],
    ids=["merged alone", "merged with current distances"],
)
def test_outage_ends_in_the_mean_of_the_models_on_unequal_links(links, returns, weight):
    run, tape = run_apart(links, returns)
    assert weight in rebased_weights(tape)
    mean = STEPS * (1 + (len(links) - 1) / 8)
    assert [float(value[0]) for value in run.state.published] == pytest.approx([mean] * NUM_FRAGMENTS)


def test_replay_gives_the_same_model_as_if_all_had_returned_together():
    _, one_by_one = run_apart((30, 0.1, 100), (110, 100, 100))
    _, together = run_apart((0.1, 0.1, 0.1), (100, 100, 100))
    assert rebased_weights(one_by_one)
    assert not rebased_weights(together)
    torch.testing.assert_close(replay(one_by_one)[0].state.tensors(), replay(together)[0].state.tensors())
