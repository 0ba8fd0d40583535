"""Computes the description of a run with another length."""

from __future__ import annotations

import math
from dataclasses import replace

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.leases.identity import find_dataset
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.messages import Hello
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import SavedRun
from hf_diloco.syncer.learners.admission import rejection_reason

_MIN_GROWTH = 1.05  # the same epochs take slightly different numbers of steps on different shards


def check_unit(run_spec: RunSpec | None, config: SyncerConfig, epochs: float | None) -> None:
    """Raise ``ConfigError`` if the syncer's options set the length twice, or in another unit than the stored run."""
    lengths = {"--epochs": epochs, "--total-steps": config.total_steps, "--total-tokens": config.total_tokens}
    given = [flag for flag, length in lengths.items() if length is not None]
    if run_spec is None:
        if len(given) > 1:
            raise ConfigError(f"{given[0]} and {given[1]} both set the length of the run. Pass only one of them.")
        return
    if run_spec.config.total_tokens:
        unit, allowed = "tokens", ["--total-tokens"]
    elif run_spec.num_epochs:
        unit, allowed = "epochs", ["--epochs"]
    elif run_spec.hello.steps_from_epochs:  # each learner counts its own
        unit, allowed = "steps", ["--total-steps", "--epochs"]
    else:
        unit, allowed = "steps", ["--total-steps"]
    for flag in given:
        if flag not in allowed:
            raise ConfigError(f"This run's length is in {unit}. Change it with {allowed[0]} instead of {flag}.")


def is_longer(run_spec: RunSpec, config: SyncerConfig, epochs: float | None) -> bool:
    """Return whether the syncer's options ask for more training than the stored run."""
    wanted = epochs if run_spec.num_epochs else config.total_tokens or config.total_steps
    return wanted is not None and wanted > run_spec.length


def longer_spec(
    saved: SavedRun, hello: Hello, total_steps: int | None, total_tokens: int | None = None
) -> RunSpec | None:
    """Return a new ``RunSpec`` if the learner or the syncer's option requests a longer run, otherwise ``None``."""
    run_spec = saved.run_spec
    first, length = run_spec.hello, run_spec.config.total_steps
    assert length is not None
    if run_spec.config.total_tokens is not None:
        if total_tokens is None or total_tokens <= run_spec.config.total_tokens:
            return None
        longer = with_tokens(run_spec, total_tokens)
    elif run_spec.num_epochs is not None:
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


def with_length_of(run_spec: RunSpec, later: RunSpec) -> RunSpec:
    """Return a run's description with the length of a later description of the same run."""
    config = replace(run_spec.config, total_steps=later.config.total_steps, total_tokens=later.config.total_tokens)
    return replace(run_spec, config=config, hello=later.hello)


def with_epochs(run_spec: RunSpec, num_epochs: float) -> RunSpec:
    """Return the description of a run by epochs with another number of epochs."""
    first, length = run_spec.hello, run_spec.config.total_steps
    assert first.data is not None
    assert length is not None
    assert run_spec.num_epochs is not None
    steps = math.ceil(length * num_epochs / run_spec.num_epochs)  # an estimate
    first = replace(first, data=first.data._replace(num_epochs=num_epochs))
    return replace(run_spec, config=replace(run_spec.config, total_steps=steps), hello=first)


def with_tokens(run_spec: RunSpec, total_tokens: int) -> RunSpec:
    """Return the description of a run by tokens with another number of tokens."""
    assert run_spec.config.total_steps is not None
    steps = math.ceil(run_spec.config.total_steps * max(total_tokens / run_spec.length, 1))  # an estimate
    return replace(run_spec, config=replace(run_spec.config, total_steps=steps, total_tokens=total_tokens))
