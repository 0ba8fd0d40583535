"""The revisions of the arithmetic. A run keeps its revision for life, so that it resumes and replays as it began.

A revision selects the merge rule (algorithm/rules/), and the choices below, which apply with every rule.
"""

from __future__ import annotations

from typing import NamedTuple


class Revision(NamedTuple):
    """What a revision decides apart from the merge rule."""

    has_revised_encodings: bool = True  # see encodings.py
    splits_small_models: bool = True  # They get several fragments by default.
    rescales_second_moment: bool = (
        True  # for a raised β₂, which earlier rules lack; see learner/optimizer/second_beta.py
    )
    whitens_in_8_bits: bool = False  # see algorithm/kernels/whitening.py


REVISIONS = {
    1: Revision(has_revised_encodings=False, splits_small_models=False),  # up to release 0.10
    2: Revision(splits_small_models=False),  # release 0.11
    3: Revision(),  # release 0.12
    4: Revision(rescales_second_moment=False),  # release 0.13
    5: Revision(whitens_in_8_bits=True),  # since release 0.14
}
NEWEST_REVISION = max(REVISIONS)
