"""Separates the prompts of a sampler such as GRPO's from the copies that it makes of them.

Such a sampler takes a few prompts, copies each of them to fill a batch, and repeats that batch. We call those batches a
*generation*. Its shape depends on the learner's batch size and accumulation, but the order of the prompts does not. A
run therefore gives each prompt ``DataSpec.num_copies`` consecutive positions, and each learner makes its own copies.

If too few prompts are left for a learner's generation batch, it repeats them within that batch.
"""

from dataclasses import dataclass, replace
from itertools import chain
from typing import Any

from hf_diloco.data.sources.sampler_order import SamplerOrder
from hf_diloco.data.sources.samplers import copy_for_epoch


@dataclass(frozen=True, kw_only=True)
class Generations:
    """The shape of a learner's generations.

    Attributes:
        order: The script's sampler.
        num_prompts: The number of distinct examples in a generation, over all ranks.
        group_size: The number of consecutive copies of a prompt in a batch.
        num_repeats: The number of equal batches in a generation.
    """

    order: SamplerOrder
    num_prompts: int
    group_size: int
    num_repeats: int

    def prompts(self, seed: int, epoch: int) -> list[Any]:
        """Return the indices of an epoch's prompts, including any that the sampler drops for not filling a batch."""
        items = list(chain.from_iterable(self.order.batches(seed, epoch)))
        batch_size = self.num_prompts * self.group_size
        prompts = []
        for start in range(0, len(items), batch_size * self.num_repeats):
            prompts += items[start : start + batch_size : self.group_size]
        complete = self._one_by_one(seed, epoch)
        return complete if complete[: len(prompts)] == prompts else prompts

    def _one_by_one(self, seed: int, epoch: int) -> list[Any]:
        """Ask a sampler with the arguments of TRL's ``RepeatSampler`` for each prompt once. Return [] for others."""
        sampler = getattr(copy_for_epoch(self.order.sampler, seed, epoch), "sampler", None)
        arguments = {"batch_size": 1, "mini_repeat_count": 1, "repeat_count": 1}
        if sampler is None or not arguments.keys() <= getattr(sampler, "__dict__", {}).keys():
            return []
        vars(sampler).update(arguments)
        return replace(self.order, sampler=sampler, num_batches=len(sampler)).batches(seed, epoch)
