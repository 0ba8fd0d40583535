"""How a learner applies the new global parameters Θ̂ to its own parameters θ, which have moved on meanwhile.

    overwrite (the paper)    θ ← m θ + (1 - m) Θ̂           m is `local_mix`
    carry (the default)      θ ← θ + (Θ̂ - anchor) + Δ      Δ is the learner's own update, if the merge includes it

The anchor is the last Θ̂ that the learner applied. `carry` keeps the steps that are not merged yet.

With `overwrite`, a restart of the syncer also discards the learners' unmerged steps. With `carry`, progress is
discarded only if it is still unmerged 4H steps after the syncer requested it.

With `overwrite`, updates more than one version old are rejected, and in the final rounds all outdated ones.
"""

import torch
from torch import Tensor

from hf_diloco.algorithm.codec import Encoded, Slabs, slabs


def write_correction(value: Tensor, anchor: Tensor, own: Encoded | None, out: Tensor) -> None:
    """Write the global change without the learner's own contribution (``value - anchor + own``) to ``out``."""
    if own is None:
        torch.sub(value, anchor, out=out)
        return
    for part, new, old, update in zip(slabs(out), slabs(value), slabs(anchor), own(), strict=True):
        torch.sub(new, old, out=part).add_(update)


def overwrite_(live: Tensor, value: Tensor, local_mix: float) -> None:
    """Replace a learner's parameters with the global ones, keeping the fraction ``local_mix`` of its own."""
    live.copy_(value.lerp(live.to(value.dtype), local_mix) if local_mix else value)


def rebased(update: Slabs, anchor: Tensor, published: Tensor) -> Slabs:
    """Make an update from an older ``anchor`` relative to ``published``, as `overwrite` requires (appendix D.2)."""
    return lambda: (
        difference + new - old for difference, new, old in zip(update(), slabs(published), slabs(anchor), strict=True)
    )
