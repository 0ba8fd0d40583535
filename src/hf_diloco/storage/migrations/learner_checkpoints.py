"""Reads what learners of earlier releases have added to the checkpoints of their Trainer."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hf_diloco.protocol.messages import Score

# Before release 0.12, a learner kept its best checkpoints in these places of its output directory.
OTHER_PLACES_OF_BEST = (Path("_gone-back", "best"),)


def migrate_position(position: dict[str, Any], callbacks: dict[str, Any], trainer_step: int) -> None:
    """Complete a position from before release 0.4 in place, which had two entries in Trainer's ``callbacks``.

    Trainer then counted the learner's own steps, instead of global ones.
    """
    if "global_step" in position:
        return
    position.update(callbacks.pop("hf-diloco data progress", {}))
    if "from_step" in position:
        position["global_step"] = trainer_step + position["from_step"]


def is_comparable(
    score: Score, position: Mapping[str, Any], metric: str, greater_is_better: bool, eval_data: str, run_length: str
) -> bool:
    """Return whether a score from before release 0.12, which has no stage, was measured under these conditions."""
    if (score.metric, score.greater_is_better) != (metric, greater_is_better):
        return False
    if eval_data and position.get("eval_data"):
        return bool(position["eval_data"] == eval_data)
    return bool(position.get("run_key", "").rpartition("/")[2] == run_length)
