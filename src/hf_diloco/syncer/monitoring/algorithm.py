"""Tells the user which algorithm the settings of a run select."""

from collections.abc import Callable

from hf_diloco.algorithm.rules import rule_of
from hf_diloco.core.given_settings import implied_settings
from hf_diloco.core.settings import OUTER_SETTINGS, SyncerConfig, given_settings


def announce_algorithm(config: SyncerConfig, message: Callable[..., None]) -> None:
    """Pass a summary of the algorithm to ``message``, and a notice if one setting has changed others."""
    rules = "default merge and outer optimizer" if _rules(config) == _rules(SyncerConfig()) else _rules(config)
    message(f"Algorithm: {rules}; {_transfers(config)}.")
    if config.recipe_learners > 1:
        message(
            f"The learners share the batch and the length that the script has on {config.recipe_learners} machines "
            f"(--recipe-learners), so a step trains {config.recipe_learners} of its batches."
        )
    if config.lr_scale != 1:
        message(f"The learning rate of all learners is multiplied by {config.lr_scale:g} (--lr-scale).")
    causes = [_flag(name) for name in OUTER_SETTINGS if name in given_settings(config)]
    implied = implied_settings(config)
    if causes and implied:
        effects = [f"{_flag(name)} {value}" for name, value in implied.items()]
        notice = f"Setting {' and '.join(causes)} also selects {' '.join(effects)}."
        if not config.outer_optimizer:
            resets = [f"{flag} auto" for flag in causes]
            notice += f" For the default merge, pass {' '.join(resets)}."
        if "weight_decay_exponent" in implied:
            notice += " A resume cannot change the scaling of the weight decay."
        message(notice, "yellow")


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _rules(config: SyncerConfig) -> str:
    return f"{_merges(config)}; {_outer_optimizer(config)}"


def _merges(config: SyncerConfig) -> str:
    parts = [f"{config.merge} merge"]
    if rule_of(config).damps and config.damping == "off":
        parts.append("no damping")
    if config.on_arrival == "overwrite":
        parts.append("overwrite on arrival")
    if not config.weight_decay_exponent:
        parts.append("unscaled weight decay")
    return ", ".join(parts)


def _outer_optimizer(config: SyncerConfig) -> str:
    if config.outer_optimizer:
        return f"outer optimizer {config.outer_optimizer}"
    momentum = "auto" if config.outer_momentum is None else f"{config.outer_momentum:g}"
    return f"outer SGD (lr {config.outer_lr:g}, momentum {momentum}, boost {config.outer_boost:g})"


def _transfers(config: SyncerConfig) -> str:
    wire_format = "auto" if config.is_automatic("wire_format") else config.wire_format
    interval = "auto" if config.is_automatic("sync_every") else f"{config.sync_every} steps"
    return f"wire format {wire_format}, interval {interval}"
