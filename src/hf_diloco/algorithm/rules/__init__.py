"""The merge rules, and the table that selects one by its name.

| Module | Rules |
|---|---|
| ``default`` | The default rule |
| ``nesterov`` | The paper's rule, the plain average, and a user's own merge function |

``base`` defines their interface, which is internal. No module here imports PyTorch, so that the protocol can read
what a rule declares.
"""

from hf_diloco.algorithm.rules import default, nesterov
from hf_diloco.algorithm.rules.base import Rule
from hf_diloco.core.factories import is_factory_name
from hf_diloco.core.settings import SyncerConfig

# The event tape records this number, and a replay refuses any other. Raise it when a release changes the bits of a run.
ARITHMETIC_VERSION = 6

RULES: dict[str, type[Rule]] = {
    "rms": default.DefaultRule,
    "rda": nesterov.Rda,
    "rda-per-tensor": nesterov.RdaPerTensor,
    "average": nesterov.Average,
}


def rule_of(config: SyncerConfig) -> type[Rule]:
    """Return the merge rule that the settings of a run select."""
    return nesterov.Average if is_factory_name(config.merge) else RULES[config.merge]
