"""Tests for counting a run's data again from its whole tape."""

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.protocol.data_records import DataPlan, DataSpec
from hf_diloco.protocol.messages import Hello
from hf_diloco.storage import events
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("abandoned_start", "start"), [(40, 0), (0, 40)])
def test_position_of_an_abandoned_beginning_does_not_count(tmp_path, abandoned_start, start):
    hello = Hello(incarnation="a", host="", shapes=(("w", (4,)),), constants_digest="", total_steps=9,
                  num_shards=None, library_version="", global_step=0, held=())  # fmt: skip
    run_spec = RunSpec.from_first(SyncerConfig(), 0, hello)
    tape = []
    for learner_id, position in enumerate((abandoned_start, start)):
        spec = DataSpec("data", "random", 100, 4, start=position)
        joins = events.DataJoin(learner_id=learner_id, incarnation="a", spec=spec, plan=DataPlan(spec))
        tape += [run_spec.layout_event(), joins]
    data = Distribution(run_spec, None, None, tmp_path)
    data.recount(tape, [])
    assert [(one.num_trained, one.learner_ids) for one in data.coverage()] == [(start, (1,))]
