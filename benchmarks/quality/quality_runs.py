"""The functions with which a script can train a cell of the grid, or a run of its own. grid.py is such a script.

To try a merge rule, call ``use_one_thread``, patch the rule, and pass a name for it to ``measure``.
"""

from runner.cells import CELLS, GROUPS
from runner.combined_runs import Setup, train
from runner.measurement import current_rule, measure, measure_baseline
from runner.records import RESULTS, Results
from runner.report import excess, newest, report
from runner.virtual import use_one_thread

__all__ = [
    "CELLS",
    "GROUPS",
    "RESULTS",
    "Results",
    "Setup",
    "current_rule",
    "excess",
    "measure",
    "measure_baseline",
    "newest",
    "report",
    "train",
    "use_one_thread",
]
