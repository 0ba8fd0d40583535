"""Tests which length a resumed run takes from a `--total-steps` that its previous syncer had too."""

import json
from dataclasses import replace

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.syncer.history.resumption import Resumption

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("given", "expected"), [(32, 32), (12, 20)], ids=["lost in a crash", "raised by learners"])
def test_repeated_total_steps_applies_only_if_it_is_higher(make_run, given, expected):
    run = make_run(total_steps=20)
    run.run_spec.hello = replace(run.run_spec.hello, steps_from_epochs=True)
    run.save()
    run.directory.config.write_text(json.dumps({"total_steps": given}))
    resumption = Resumption(SyncerConfig(total_steps=given), run.directory)
    assert resumption.begin(run.tape).run_spec.last_step == expected
