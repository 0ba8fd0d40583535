"""Tests the environment that the learners of one machine share."""

from types import SimpleNamespace

import pytest

from hf_diloco.launcher import commands

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("num_cores", "num_threads"), [(12, "3"), (2, "1")])
def test_learners_divide_the_cores_of_their_quota(monkeypatch, num_cores, num_threads):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(commands, "num_cores", lambda: num_cores)
    launchers = [SimpleNamespace(num_processes=2)] * 2
    assert commands.shared_environment(launchers)["OMP_NUM_THREADS"] == num_threads
