"""Cases of the data ledger that random fault schedules do not reach."""

import pytest

from hf_diloco.core.data_ledger import DataLedger
from hf_diloco.core.data_records import DataSpec
from hf_diloco.core.settings import SyncerConfig

pytestmark = pytest.mark.fast


def test_replaced_untrained_dataset_is_forgotten():
    ledger = DataLedger(SyncerConfig())
    for dataset in ("broken", "fixed"):
        for learner_id in (0, 1):
            ledger.join(learner_id, f"{dataset}-{learner_id}", DataSpec(dataset, "random", 100, 4))
    assert [(one.dataset, one.learner_ids) for one in ledger.coverage()] == [("fixed", (0, 1))]
