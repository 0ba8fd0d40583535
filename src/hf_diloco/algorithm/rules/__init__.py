"""The merge rules, and the table that selects one by its name and the run's revision.

| Module | Rules |
|---|---|
| ``default`` | The rule of new runs |
| ``nesterov`` | The paper's rule, the plain average, and a user's own merge function |
| ``retired`` | The defaults of earlier releases, which stored runs keep |

``base`` defines their interface, which is internal. No module here imports PyTorch, so that the protocol can read
what a rule declares.
"""

from __future__ import annotations

from hf_diloco.algorithm.rules import default, nesterov, retired
from hf_diloco.algorithm.rules.base import Rule
from hf_diloco.core.factories import is_factory_name
from hf_diloco.core.settings import SyncerConfig

# Each rule applies from the given revision until the next one with the same name.
RULES: dict[str, dict[int, type[Rule]]] = {
    "rms": {1: retired.RmsRevision1, 2: retired.RmsRevision2, 3: retired.RmsRevision3, 4: default.DefaultRule},
    "rda": {1: nesterov.Rda},
    "rda-per-tensor": {1: nesterov.RdaPerTensor},
    "average": {1: nesterov.Average},
    "balanced": {1: retired.Balanced},
    "orthogonal": {1: retired.Orthogonal},
    "auto": {1: retired.Auto},
}


def rule_of(config: SyncerConfig) -> type[Rule]:
    """Return the merge rule that the settings of a run select."""
    if is_factory_name(config.merge):
        return nesterov.Average
    revisions = RULES[config.merge]
    return revisions[max(revision for revision in revisions if revision <= config.revision)]
