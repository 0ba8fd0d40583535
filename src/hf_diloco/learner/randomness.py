"""Give each learner its own random number streams.

Every learner has a rank 0, so ``seed + rank``, ``set_seed(device_specific=True)`` and the seeds of DataLoader workers
repeat across learners. Dropout masks, augmentations and sampled completions would then be identical too.
"""

from __future__ import annotations

import hashlib
import random

import numpy as np
import torch


class LearnerRandomness:
    """Reseeds the global random number generators from their current state and the learner's id.

    Ranks with equal states stay equal, as tensor parallelism requires, and the others stay different. Learner 0 is not
    reseeded at the start of a run, so a single-learner run matches plain training.

    Args:
        learner_id: Id of the learner.
        first_step: The global step at which this process starts without a checkpoint, or 0. A restarted learner would
            otherwise repeat the random numbers of its previous process.
    """

    def __init__(self, learner_id: int, first_step: int) -> None:
        self._key = learner_id, first_step
        self._seed: int | None = None

    def update(self) -> None:
        """Reseed the generators on the first call, and again after the script or a checkpoint has seeded them."""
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
        digest = hashlib.blake2b(repr((self._key, state)).encode(), digest_size=7)
        return int.from_bytes(digest.digest(), "little")
