"""Tests how many syncer hosts `hf-diloco plan` recommends for fast GPUs."""

import pytest

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("num_learners", "step_seconds", "needs_several"), [(2, 0.3, False), (3, 0.45, True)])
def test_only_two_learners_make_do_with_a_host_that_whitens_blocks(
    hf_diloco, num_learners, step_seconds, needs_several
):
    site = "--learners", num_learners, "--step-seconds", step_seconds, "--bandwidth-mbps", 10**5
    out = hf_diloco("plan", "1B", *site)[1]
    assert ("hosts, each with 16 cores" if needs_several else "1 host with 16 cores") in out
