"""Lets a learner show that it has the base model of a run that stored another kind of digest for it.

Such a run has not stored the tensors that today's learners would get from the syncer. Its digest therefore stays, and
every learner must reproduce it.
"""

import hashlib
from collections.abc import Iterable, Mapping
from functools import partial

from torch import Tensor

from hf_diloco.storage.base_model.digests import DIGEST_PREFIX, combined_digest, hash_tensor


def digest_to_check(stored: str) -> str:
    """Return a run's digest if it is from release 0.1 or 0.2. It is so slow that learners compute it only on demand."""
    return "" if stored.startswith(DIGEST_PREFIX) else stored


def digest_for_check(tensors: Iterable[tuple[str, Tensor, tuple[int, ...]]]) -> str:
    """Hash the names, values and shapes of frozen tensors as those releases did: all of them, with BLAKE2b."""
    new_digest = partial(hashlib.blake2b, digest_size=16)
    hashes = {name: hash_tensor(values, shape, new_digest) for name, values, shape in tensors}
    return combined_digest(hashes).removeprefix(DIGEST_PREFIX)


def digest_alias(identities: Mapping[str, bytes], derived: Mapping[str, bytes]) -> str:
    """Return the digest of the releases that did not share the ``derived`` tensors, and so hashed their values.

    Those are inactive adapters and the residuals of PiSSA. The result is empty if the model has none.
    """
    return combined_digest({**identities, **derived}) if derived else ""
