"""Decides whether the syncer's options or a learner ask for another length of a run."""

from dataclasses import replace

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.leases.identity import find_dataset
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.messages import Hello
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import SavedRun
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.status.completeness import assess

_MIN_GROWTH = 1.05  # the same epochs take slightly different numbers of steps on different shards


def _given_lengths(config: SyncerConfig, epochs: float | None) -> dict[Unit, float]:
    amounts = {Unit.EPOCHS: epochs, Unit.STEPS: config.total_steps, Unit.TOKENS: config.total_tokens}
    return {unit: amount for unit, amount in amounts.items() if amount is not None}


def check_unit(run_spec: RunSpec | None, config: SyncerConfig, epochs: float | None) -> None:
    """Raise ``ConfigError`` if the syncer's options set the length twice, or in another unit than the stored run."""
    flags = [unit.value for unit in _given_lengths(config, epochs)]
    if run_spec is None:
        if len(flags) > 1:
            raise ConfigError(f"{flags[0]} and {flags[1]} both set the length of the run. Pass only one of them.")
        return
    unit = run_spec.length.unit.given
    for flag in flags:
        if flag != unit.value and not (flag == Unit.EPOCHS.value and run_spec.hello.steps_from_epochs):
            name = unit.name.lower()
            raise ConfigError(f"This run's length is in {name}. Change it with {unit.value} instead of {flag}.")


def is_longer(run_spec: RunSpec, config: SyncerConfig, epochs: float | None) -> bool:
    """Return whether the syncer's options ask for more training than the stored run."""
    return _given_lengths(config, epochs).get(run_spec.length.unit.given, 0) > run_spec.length.amount


def spec_for_new_data(saved: SavedRun, hello: Hello, final: Status) -> RunSpec | None:
    """Return a new ``RunSpec`` if a learner brings other data to a finished run by epochs, otherwise ``None``.

    The run then trains the script's epochs on that data. A dataset of an earlier stage continues where it ended.
    """
    run_spec, spec, datasets = saved.run_spec, hello.data, saved.facts.data.datasets
    if run_spec.num_epochs is None or spec is None or not (spec.num_epochs and spec.epoch_size):
        return None
    known = datasets.get(find_dataset(datasets, spec) or "")
    if known is not None and not (known.is_closed and known.unread((0, spec.limit))):
        return None
    return replace(
        run_spec.with_length(spec.num_epochs),
        estimated_steps=final.outer_step + spec.steps_until(spec.limit),
        num_reopenings=run_spec.num_reopenings + 1,
    )


def longer_spec(saved: SavedRun, hello: Hello, config: SyncerConfig, final: Status) -> RunSpec | None:
    """Return a new ``RunSpec`` if the learner or the syncer's option requests a longer run, otherwise ``None``.

    A run that is short of its length, according to its ``final`` status, is reopened at the same length.
    """
    run_spec = saved.run_spec
    unit, amount = run_spec.length.unit.given, run_spec.length.amount
    wanted = _given_lengths(config, None).get(unit, 0)
    current = {name: data for name, data in saved.facts.data.datasets.items() if not data.is_closed}
    if unit is Unit.EPOCHS and hello.data and find_dataset(current, hello.data) is not None:
        wanted = hello.data.num_epochs or 0
    elif unit is Unit.STEPS and hello.total_steps and hello.steps_from_epochs == run_spec.hello.steps_from_epochs:
        is_raised = hello.total_steps > amount * (_MIN_GROWTH if hello.steps_from_epochs else 1)
        wanted = hello.total_steps if is_raised else wanted
    found = assess(final)
    if wanted > amount:
        num_added = min(found.num_make_up_steps, int(wanted - amount))
        return replace(run_spec.with_length(wanted), num_make_up_steps=run_spec.num_make_up_steps + num_added)
    reopened = replace(run_spec, num_reopenings=run_spec.num_reopenings + 1)
    if unit is Unit.EPOCHS:
        return reopened.with_length(amount) if wanted == amount and found.has_unread_examples else None
    if found.shortfall is not None and found.shortfall.has_ended_early:
        # If little was missing, the estimate of the last step was replaced with the step at which the run ended.
        if run_spec.length.unit.follows_tokens:
            reopened.estimated_steps = max(run_spec.last_step, final.outer_step + 1)
        return reopened
    return None


def with_length_of(run_spec: RunSpec, later: RunSpec) -> RunSpec:
    """Return a run's description with the length of a later description of the same run."""
    config = replace(run_spec.config, total_steps=later.config.total_steps, total_tokens=later.config.total_tokens)
    later = later.with_layout_of(run_spec)
    return replace(later, config=config, training_key=run_spec.training_key, recipe=run_spec.recipe)
