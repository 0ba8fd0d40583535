"""The checks that a learner must pass to join a run."""

from __future__ import annotations

import hf_diloco
from hf_diloco.core.fragments import first_difference, most_fragments
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import ConfigError, Setting
from hf_diloco.protocol.messages import DIGEST_PREFIX, Hello
from hf_diloco.storage.run_spec import RunSpec


def rejection_reason(run_spec: RunSpec, hello: Hello) -> str | None:
    """Return the reason for rejecting a learner and a suggested fix, or ``None`` if it can join."""
    first = run_spec.hello
    who = f"learner {run_spec.learner_id} (first in this run)"
    if hello.library_version != hf_diloco.__version__:
        return (
            f"this learner runs hf-diloco {hello.library_version}, the syncer {hf_diloco.__version__}. Install the "
            "same version on both."
        )
    difference = first_difference(dict(first.shapes), dict(hello.shapes))
    if difference:
        return f"its model has a different layout from that of {who}: {difference}. Load the same model everywhere."
    checks_itself = run_spec.legacy_digest and hello.constants_digest.startswith(DIGEST_PREFIX)
    digests = (hello.constants_digest, hello.earlier_digest or hello.constants_digest)
    if first.constants_digest not in digests and not checks_itself:
        return (
            f"this learner's frozen parameters or persistent buffers differ from those of {who} (digest "
            f"{hello.constants_digest[-12:]} instead of {first.constants_digest[-12:]}). Load the same base model "
            "and revision. If the script initializes some of them at random, call set_seed() with the same seed on "
            "every learner before it creates the model."
        )
    is_by_steps = not hello.steps_from_epochs and run_spec.num_epochs is None
    if is_by_steps and hello.total_steps not in (None, run_spec.config.total_steps):
        return (
            f"this learner is set to train {hello.total_steps} steps, but the run has {run_spec.config.total_steps}. "
            f"Set max_steps={run_spec.config.total_steps} in its training arguments (--max_steps), or resume the run "
            f"with --total-steps {hello.total_steps}."
        )
    if None not in (hello.num_shards, run_spec.config.num_shards) and hello.num_shards != run_spec.config.num_shards:
        return (
            f"this learner splits its training set into {hello.num_shards} shards, the run into "
            f"{run_spec.config.num_shards}. Set HF_DILOCO_NUM_SHARDS={run_spec.config.num_shards} on its machine."
        )
    return None


def num_fragments_error(config: SyncerConfig, hello: Hello) -> ConfigError | None:
    """Return the error to report if an explicit ``num_fragments`` is too large for the learner's model."""
    most = most_fragments(dict(hello.shapes))
    if config.is_automatic("num_fragments") or config.num_fragments <= most:
        return None
    return ConfigError(
        Setting("num_fragments", config.num_fragments),
        f", but this model can be split into {most} pieces at most. Start the syncer with --num-fragments {most} or "
        "less.",
    )
