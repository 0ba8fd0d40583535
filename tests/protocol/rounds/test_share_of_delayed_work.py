"""Tests for the share of an update that arrives after the other learners have merged their work and left."""

import pytest
from rounds_by_hand import FIRST, at_first_round, make_update

from hf_diloco.protocol.messages import NO_ROUND

pytestmark = pytest.mark.fast


def after_others_left(num_others):
    """Return a syncer in which all learners but the first have merged four tokens each, and have left."""
    syncer, round = at_first_round(1 + num_others, max_grace_seconds=0)
    others = range(1, 1 + num_others)
    for who in others:
        syncer.answer(who, round).merge_all()
    for who in others:
        syncer.lose(who, permanently=True)
    return syncer


@pytest.mark.parametrize(("num_others", "scale"), [(0, 1.0), (1, 4 / (4 + 4))])
def test_late_increment_takes_only_the_part_of_the_step_that_is_left(num_others, scale):
    shares = after_others_left(num_others).rounds.shares
    assert shares.of_merge({0: make_update(NO_ROUND, 0, "late", 4, FIRST)}).step_scale == scale


@pytest.mark.parametrize(
    ("num_others", "num_intervals", "diverged_at"), [(1, 2.4, None), (1, 2.6, FIRST.outer_step), (0, 2.6, None)]
)
def test_update_that_spans_several_merges_of_others_has_diverged(num_others, num_intervals, diverged_at):
    rounds = after_others_left(num_others).rounds
    update = make_update(NO_ROUND, 0, "late", 4, FIRST)
    assert rounds.shares.diverged_at(rounds.members[0], update, num_intervals) == diverged_at
