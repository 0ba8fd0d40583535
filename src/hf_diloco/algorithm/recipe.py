"""Builds the merge rule and the outer optimizer that the settings of a run select."""

from dataclasses import replace

import torch
from torch import Tensor

from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.custom import CustomAccumulator, CustomOuterOptimizer
from hf_diloco.algorithm.merge import MergeAccumulator
from hf_diloco.algorithm.outer import FragmentOptimizer, RuleOptimizer
from hf_diloco.algorithm.rules import rule_of
from hf_diloco.algorithm.rules.base import Context
from hf_diloco.core.factories import is_factory_name
from hf_diloco.core.fragments import Fragment, FragmentLayout
from hf_diloco.core.settings import SyncerConfig


def new_accumulator(
    arithmetic: Arithmetic, fragment: Fragment, config: SyncerConfig, buffer: Tensor | None
) -> MergeAccumulator:
    """Create the accumulator for one round. Only the built-in rules use ``arithmetic``, and with it the kernels."""
    if is_factory_name(config.merge):
        return CustomAccumulator(fragment, config.merge, buffer)
    return arithmetic.new_accumulator(fragment, rule_of(config).accumulation, buffer)


def new_outer_optimizer(
    value: Tensor, fragment: Fragment, layout: FragmentLayout, config: SyncerConfig
) -> FragmentOptimizer:
    """Create the optimizer for a fragment's flat parameters."""
    if config.outer_optimizer:
        return CustomOuterOptimizer(value, fragment, config.outer_optimizer)
    return RuleOptimizer(value, rule_of(config)(fragment, layout, config))


def without_custom_parts(config: SyncerConfig) -> SyncerConfig:
    """Return the settings with built-in parts in place of any custom merge rule and optimizer."""
    merge = "average" if is_factory_name(config.merge) else config.merge
    return replace(config, merge=merge, outer_optimizer=None)


def check_custom_parts(layout: FragmentLayout, config: SyncerConfig) -> None:
    """Try any custom merge rule and optimizer on random values for each fragment. Raise ``ConfigError`` on failure."""
    generator = torch.Generator().manual_seed(0)
    for fragment in layout.fragments:
        if is_factory_name(config.merge):
            accumulator = CustomAccumulator(fragment, config.merge)
            for _ in range(2):  # even a run with many learners has rounds with a single update
                accumulator.add(_random_values(fragment, generator), 1.0)
                accumulator.result()
        if config.outer_optimizer:
            optimizer = CustomOuterOptimizer(_random_values(fragment, generator), fragment, config.outer_optimizer)
            optimizer.step(Arithmetic(), _random_values(fragment, generator), Context())
            optimizer.load_state_dict(optimizer.state_dict())


def _random_values(fragment: Fragment, generator: torch.Generator) -> Tensor:
    return torch.empty(fragment.num_parameters).uniform_(-0.01, 0.01, generator=generator)
