"""Tests for how a learner counts the batches of a loop's optimizer steps."""

from types import SimpleNamespace

import pytest

from hf_diloco.integrations.loop.observed_step import ObservedStep

pytestmark = pytest.mark.fast


def observe(batches, *, global_step=0, declared=1, uses_accumulate=False, epoch_size=3):
    """Return the reports after batches with no step (.), a step (s), a pass's last step (e) or a skipped one (x)."""
    reports = []
    state = SimpleNamespace(end_of_dataloader=False)
    accelerator = SimpleNamespace(gradient_accumulation_steps=declared, gradient_state=state, step=int(uses_accumulate))
    learner = SimpleNamespace(global_step=global_step, record_observed_step=lambda *report: reports.append(report))
    feed = SimpleNamespace(spec=SimpleNamespace(epoch_size=epoch_size, step_size=1))
    observed = ObservedStep(accelerator, SimpleNamespace(learner=learner, feed=feed, position=SimpleNamespace()))
    was_skipped = False
    for batch in batches:
        state.end_of_dataloader = batch == "e"
        was_skipped = batch == "x" or (was_skipped and batch == ".")
        observed.after_batch(has_stepped=batch in "se", was_skipped=was_skipped)
    return reports


@pytest.mark.parametrize(
    ("batches", "options", "reports"),
    [
        ("...s", {}, []),
        ("...s...s...s", {}, [(4, True)]),
        ("s...s", {}, [(4, True)]),
        ("...x...s...x...s...s...s", {}, [(4, True)]),
        ("ss", {}, [(1, True)]),
        ("ses.s.s", {}, [(2, True)]),
        ("sess", {}, [(1, True)]),
        ("se", {}, []),
        ("se", {"epoch_size": 2}, [(1, True)]),
        ("se", {"uses_accumulate": True}, [(1, False)]),
        ("ss", {"uses_accumulate": True}, [(1, False)]),
        ("...s...s", {"declared": 4, "uses_accumulate": True}, [(1, False)]),
        ("...s...s", {"declared": 2, "uses_accumulate": True}, [(2, True)]),
        (".e.s...s...s", {"global_step": 9}, [(4, True)]),
        ("...e" * 8, {"global_step": 9}, [(4, True)]),
    ],
)
def test_step_is_reported_once_its_size_is_known(batches, options, reports):
    assert observe(batches, **options) == [(*report, False) for report in reports]


@pytest.mark.parametrize(("batches", "varies"), [("ssss.s.s.s.s", [False, True]), (".s.s.ses.ses.s", [False])])
def test_lasting_change_of_the_count_is_reported_once(batches, varies):
    assert [count_varies for _, _, count_varies in observe(batches)] == varies
