"""Knows which release can replay a tape whose arithmetic is gone."""

from hf_diloco.algorithm.rules import ARITHMETIC_VERSION
from hf_diloco.errors import UnsupportedError

RETIRED_RULES = ("auto", "orthogonal", "balanced")
# For each earlier value of `ARITHMETIC_VERSION`, the last release that has it.
LAST_RELEASES = dict.fromkeys(range(1, 6), "0.14.0")


def require_current_arithmetic(version: int) -> None:
    """Raise ``UnsupportedError`` unless this release repeats the bits of a tape with this version."""
    if version == ARITHMETIC_VERSION:
        return
    if release := LAST_RELEASES.get(version):
        raise UnsupportedError(
            f"This run merged with an arithmetic that hf-diloco no longer has. Replay it with hf-diloco {release}."
        )
    raise UnsupportedError(f"This run merged with the unknown arithmetic version {version}. Upgrade hf-diloco.")
