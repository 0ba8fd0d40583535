"""Builds the position of a learner without a run."""

from types import SimpleNamespace

from hf_diloco.protocol.learner.position import Position
from hf_diloco.protocol.pace import Clock


def position_at(schedule, global_step=0, **attributes):
    position = Position(Clock(global_step), lambda: schedule)
    vars(position).update(attributes)
    return position


def by_epochs(schedule, spec, **attributes):
    position = position_at(schedule, **attributes)
    position.begin_data(SimpleNamespace(spec=spec, script=None), spec)
    position.follow_data(0)
    return position
