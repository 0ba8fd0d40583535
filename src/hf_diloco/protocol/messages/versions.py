"""Identifiers of versions and rounds, and the records that describe how a version is made and downloaded."""

from typing import NamedTuple

# The last download of a lagging learner has this format. See algorithm/grid.py.
EXACT_FORMAT = "exact"


class Version(NamedTuple):
    """Identifies a version of a fragment by the number of the syncer process and the outer step that produced it."""

    incarnation: int
    outer_step: int


NO_VERSION = Version(0, 0)


class RoundId(NamedTuple):
    """Identifies a merge round by the number of the syncer process that opened it and a sequence number."""

    incarnation: int
    number: int


NO_ROUND = RoundId(0, 0)


class Shares(NamedTuple):
    """How much the updates of one merge count. See :mod:`hf_diloco.protocol.syncer.merging.shares`."""

    num_learners: int  # This many learners are working, which determines the momentum and the boost.
    step_scale: float = 1.0  # The outer step is multiplied by this.
    diverged_share: float = 0.0  # The parameters move this far toward the mean of the diverged learners.


class Formats(NamedTuple):
    """The wire formats of one merge."""

    upload: str  # This is the least precise format among its updates.
    download: str


class Rounding(NamedTuple):
    """How a lagging learner's copy of a version was made. See :mod:`hf_diloco.protocol.syncer.transfers.downloads`."""

    wire_format: str
    is_difference: bool  # The difference from its previous copy was rounded, and not the value itself.


class CatchUp(NamedTuple):
    """Tells a shard to make a download for one learner, from the copy that this learner holds."""

    learner_id: int
    wire_format: str  # With `EXACT_FORMAT`, the learner receives the exact value.
    is_rounded: bool = False  # Its copy only approximates `Publication.base`.
    digest: str = ""  # A learner without a version has reported this digest of its model.
    max_coarse_steps: int = 0  # A difference over more steps is sent in at least int8.


class KeptCopies(NamedTuple):
    """Names the learners whose copies of a fragment a shard needs after a merge."""

    new: tuple[int, ...] = ()  # These hold the version that the merge replaces.
    old: tuple[int, ...] = ()  # These hold a copy that was stored earlier.
    expects_checkpoints: bool = False  # A learner may yet return with the parameters that it saved at a stop.


class Rebase(NamedTuple):
    """Corrects outdated distances in a merge. See :mod:`hf_diloco.protocol.syncer.merging.anchors`."""

    weights: tuple[tuple[Version, float], ...] = ()  # The change since each version is added to the mean distance.
    kept: tuple[Version, ...] = ()  # Later merges may need these versions.
