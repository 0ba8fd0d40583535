"""The tests of earlier releases that the current package fails on purpose. `check_old_programs.py` allows no others."""

from typing import NamedTuple


class Difference(NamedTuple):
    """One old test, a part of the message with which it now fails, and the wrong result that the change corrects."""

    releases: tuple[str, ...]
    file: str
    test: str
    message: str
    corrects: str


DIFFERENCES = (
    Difference(
        releases=("d3ee530",),
        file="tests/conformance/test_accelerate_loops.py",
        test="test_script_survives_a_kill[diffusion.py --lora-1-pytorch_lora_weights.safetensors]",
        message="The keys of the mappings do not match",
        corrects="pipeline.load_lora_weights() loaded nothing. The earlier file is now lora_adapter.safetensors.",
    ),
)
