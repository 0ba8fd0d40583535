"""Reads and changes the random number generators of Python, NumPy and PyTorch in place.

Each learner process reseeds the global generators and, if the data is distributed, those that are attributes of the
dataset. A generator that is stored elsewhere or created on first use keeps its seed.
"""

import hashlib
import json
import random
from typing import Any

import numpy as np
import torch


def is_generator(value: Any) -> bool:
    """Return whether a value is a seedable generator other than the global ones."""
    is_seedable = type(value) in (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
    return is_seedable and value is not torch.default_generator


def state_of(generator: Any) -> Any:
    """Return the state of a generator, as a value that can be compared with ``==``."""
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy().tobytes()
    is_random_state = isinstance(generator, np.random.RandomState)
    state = generator.get_state(legacy=False) if is_random_state else generator.bit_generator.state
    return json.dumps(state, default=lambda array: array.tolist())


def set_state(generator: Any, state: Any) -> None:
    """Give a generator a state that :func:`state_of` returned."""
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif isinstance(generator, torch.Generator):
        generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(json.loads(state))
    else:
        generator.bit_generator.state = json.loads(state)


def branch(generator: Any, key: object) -> None:
    """Reseed a generator from its state and ``key``. Generators that differ in either still differ afterwards."""
    digest = hashlib.blake2b(repr((key, state_of(generator))).encode(), digest_size=4).digest()
    seed = int.from_bytes(digest, "little")
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    else:
        generator.seed(seed)
