"""Statistics on how much of each dataset a run has trained on."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Coverage:
    """Coverage of one dataset. An example counts once in each epoch.

    Attributes:
        dataset: Fingerprint of the dataset's length and sampled content.
        learner_ids: The learners that read it.
        num_examples: Examples per epoch. None for a stream whose end has not been reached.
        num_trained: Examples whose step is merged in every fragment.
        num_repeated: Additional reads within an epoch, after a failure or to pad a batch.
        num_unread: Examples still missing from the requested epochs or, if the run's length is given in steps, from
            its most complete epoch. None if ``num_examples`` is None.
    """

    dataset: str
    learner_ids: tuple[int, ...] = ()
    num_examples: int | None = None
    num_trained: int = 0
    num_repeated: int = 0
    num_unread: int | None = None

    def __str__(self) -> str:
        epochs = f" ({self.num_trained / self.num_examples:.2f} epochs)" if self.num_examples else ""
        unread = "" if self.num_unread is None else f", {self.num_unread:,} unread"
        unread += " or unmerged" if self.num_unread else ""
        ids = ", ".join(map(str, self.learner_ids))
        readers = f"shared by learners {ids}" if len(self.learner_ids) > 1 else f"read only by learner {ids}"
        return f"{self.num_trained:,} examples trained{epochs}, {self.num_repeated:,} repeated{unread}; {readers}"
