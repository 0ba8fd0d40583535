"""Per-learner seeding of the random number generators.

Ranks are numbered from 0 in every learner, so ``seed + rank``, ``set_seed(device_specific=True)`` and DataLoader worker
seeds are the same across learners. Without reseeding, all would use the same dropout masks, augmentations and samples.
"""

import hashlib
import random
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from hf_diloco.data.sources.generators import branch


def reseed_dataset(generators: Iterable[Any], learner_id: int, global_step: int) -> None:
    """Reseed the generators that a dataset holds, except on learner 0 at the start of a run.

    A checkpoint does not restore them, so the step keeps a resumed learner from repeating its first draws.
    """
    if learner_id or global_step:
        for generator in generators:
            branch(generator, (learner_id, global_step))


@contextmanager
def same_draws(*key: int | str) -> Iterator[None]:
    """Make the global generators of the CPU depend only on ``key`` within a block, and restore them afterwards."""
    python_state, numpy_state = random.getstate(), np.random.get_state()
    seed = _hashed(key)
    try:
        with torch.random.fork_rng(devices=[]):
            random.seed(seed)
            np.random.seed(seed % 2**32)
            torch.default_generator.manual_seed(seed)
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


def _hashed(value: object) -> int:
    return int.from_bytes(hashlib.blake2b(repr(value).encode(), digest_size=7).digest(), "little")


class LearnerRandomness:
    """Reseeds the global random number generators based on their current state and the learner ID.

    Ranks that had the same RNG state still do afterwards, which tensor parallelism requires, and different states stay
    different. Learner 0 is not reseeded at the start of a run, so that a single-learner run matches regular training.

    Args:
        learner_id: The ID of the learner.
        first_step: The global step at which this process starts if it has no checkpoint, and 0 otherwise. It is mixed
            into the seed so that a restarted learner does not repeat the same random numbers.
    """

    def __init__(self, learner_id: int, first_step: int) -> None:
        self._key = learner_id, first_step
        self._seed: int | None = None

    def update(self) -> None:
        """Reseed the generators on the first call, and whenever the script or a checkpoint has changed the seed."""
        if not any(self._key) or torch.initial_seed() == self._seed:
            return
        random.seed(self._derive(random.getrandbits(64)))
        np.random.seed(self._derive(np.random.bytes(8)) % 2**32)
        self._seed = self._derive(torch.get_rng_state().numpy().tobytes())
        torch.default_generator.manual_seed(self._seed)
        if torch.accelerator.is_available():
            device = torch.get_device_module()
            if getattr(device, "is_initialized", lambda: True)():
                state = device.get_rng_state().numpy().tobytes()
                getattr(device, "manual_seed_all", device.manual_seed)(self._derive(state))

    def _derive(self, state: object) -> int:
        return _hashed((self._key, state))
