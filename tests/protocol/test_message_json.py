"""Tests for validating messages received from the network."""

import json
import math

import numpy as np
import pytest
import torch

from hf_diloco.errors import MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.message_json import from_wire, to_wire

pytestmark = pytest.mark.fast

APPLIED = to_wire(ms.Applied(fragment_index=0, version=ms.Version(1, 2), digest="d"))
PROGRESS = to_wire(ms.Progress(global_step=1, steps=1, tokens=1, step_seconds=0.5))


def test_json_lists_become_named_tuples():
    assert from_wire(json.loads(json.dumps(APPLIED))).version.outer_step == 2


@pytest.mark.parametrize("scalar", [lambda value: np.array(value)[()], np.array, torch.tensor])
def test_scalars_of_a_script_are_sent_as_python_values(scalar):
    def report(wrap):
        score = ms.Score(wrap(3), None, "local", wrap(0.5), weights=ms.WeightsId(wrap(2.5)), stops_training=wrap(True))
        return ms.ScriptEvaluated(latest=score, loads_best=wrap(False))

    assert from_wire(json.loads(json.dumps(to_wire(report(scalar))))) == report(lambda value: value)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ([], "Unknown message 'list'"),
        ({"kind": []}, "Unknown message"),
        ({"kind": "Applied"}, "missing required field"),
        (APPLIED | {"extra": 1}, "no field 'extra'"),
        (APPLIED | {"fragment_index": True}, "fragment_index"),
        (APPLIED | {"version": [1]}, "version"),
        (APPLIED | {"version": [1, 2**62]}, "version is out of range"),
        (PROGRESS | {"loss": math.nan}, "loss is out of range"),
        (PROGRESS | {"loss": 10**400}, "Invalid Progress"),
    ],
)
def test_invalid_messages_are_rejected(values, message):
    with pytest.raises(MessageError, match=message):
        from_wire(values)
