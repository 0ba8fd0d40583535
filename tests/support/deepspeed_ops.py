"""Keeps DeepSpeed from compiling an extension that the tests do not use."""


def skip_build() -> None:
    """Mark the all-reduce for inference on CPUs as unavailable. Building it takes two minutes."""
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
