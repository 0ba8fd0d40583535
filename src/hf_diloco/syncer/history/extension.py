"""Computes the description of a run with another length."""

from __future__ import annotations

import math
from dataclasses import replace

from hf_diloco.data.leases.identity import find_dataset
from hf_diloco.protocol.messages import Hello
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import SavedRun
from hf_diloco.syncer.learners.admission import rejection_reason

_MIN_GROWTH = 1.05  # the same epochs take slightly different numbers of steps on different shards


def longer_spec(saved: SavedRun, hello: Hello, total_steps: int | None) -> RunSpec | None:
    """Return a new ``RunSpec`` if the learner or ``--total-steps`` requests a longer run, otherwise ``None``."""
    run_spec = saved.run_spec
    first, length = run_spec.hello, run_spec.config.total_steps
    assert length is not None
    if run_spec.num_epochs is not None:
        known = saved.facts.data.datasets
        if first.data is None or hello.data is None or find_dataset(known, hello.data) is None:
            return None
        if (num_epochs := hello.data.num_epochs or 0) <= run_spec.num_epochs:
            return None
        longer = with_epochs(run_spec, num_epochs)
    else:
        steps = max(total_steps or 0, length)
        is_comparable = hello.steps_from_epochs == first.steps_from_epochs
        if is_comparable and (hello.total_steps or 0) > length * (_MIN_GROWTH if hello.steps_from_epochs else 1):
            steps = hello.total_steps or steps
        if steps == length:
            return None
        longer = with_steps(run_spec, steps)
    return None if rejection_reason(longer, hello) else longer


def with_steps(run_spec: RunSpec, total_steps: int, *, is_explicit: bool = False) -> RunSpec:
    """Return a run's description with another number of steps. An explicit one overrides the learners' epochs."""
    first = run_spec.hello
    first = replace(first, total_steps=total_steps, steps_from_epochs=first.steps_from_epochs and not is_explicit)
    return replace(run_spec, config=replace(run_spec.config, total_steps=total_steps), hello=first)


def with_epochs(run_spec: RunSpec, num_epochs: float) -> RunSpec:
    """Return the description of a run by epochs with another number of epochs."""
    first, length = run_spec.hello, run_spec.config.total_steps
    assert first.data is not None
    assert length is not None
    assert run_spec.num_epochs is not None
    steps = math.ceil(length * num_epochs / run_spec.num_epochs)  # an estimate
    first = replace(first, data=first.data._replace(num_epochs=num_epochs))
    return replace(run_spec, config=replace(run_spec.config, total_steps=steps), hello=first)
