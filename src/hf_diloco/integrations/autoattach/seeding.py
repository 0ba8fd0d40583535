"""Makes a script without a seed shuffle and split its data in the same way on every learner."""

import hashlib
import os

from wrapt import register_post_import_hook

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import ConfigError
from hf_diloco.links.port.token import read_token


def seed_from_run() -> None:
    """Seed the global generators of NumPy, which Datasets uses, and of PyTorch. Call this before the script starts.

    The seed comes from the auth token, the only thing of the run that all learners have before they connect.
    They draw different numbers again once they have joined (see ``LearnerRandomness``). A learner with several ranks
    is not seeded, because its ranks would draw the same noise, unlike under DDP. Python's generator is left alone,
    because scripts draw ports and temporary names from it.
    """
    reads_own_data = os.environ.get("HF_DILOCO_DISTRIBUTE_DATA", "").lower() in ("0", "false")
    if reads_own_data or int(os.environ.get("WORLD_SIZE") or 1) > 1:
        return
    try:
        secret = read_token(DiLoCoPlugin().read_token()).secret
    except ConfigError:  # raised again when the learner joins, unless the script has its own settings
        return
    seed = int.from_bytes(hashlib.blake2b(secret.encode(), digest_size=4, person=b"seed").digest(), "little")
    register_post_import_hook(lambda module: module.seed(seed), "numpy.random")
    register_post_import_hook(lambda module: module.default_generator.manual_seed(seed), "torch.random")
