"""Fixtures for the integration tests."""

import weakref

import pytest
from scripted import ScriptedLearner
from trainers import Run

from hf_diloco.integrations.shared import membership
from hf_diloco.processes import lifecycle


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch):
    for name in ("SYNCER", "LEARNER_ID", "NUM_SHARDS", "TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"HF_DILOCO_{name}", raising=False)


@pytest.fixture(autouse=True)
def _no_earlier_memberships(monkeypatch):
    """A loop that another test has abandoned stays in its run until it is collected."""
    monkeypatch.setattr(membership, "_memberships", weakref.WeakValueDictionary())


@pytest.fixture
def scripted(monkeypatch):
    """Replace the learner with a new ScriptedLearner subclass."""
    script = type("Script", (ScriptedLearner,), {"instances": []})
    monkeypatch.setattr(membership, "Leader", script)
    return script


@pytest.fixture
def failures(monkeypatch):
    """Collect the exit codes with which learners will fail after their scripts have ended."""
    codes = []
    monkeypatch.setattr(lifecycle, "is_guarded", lambda: True)
    monkeypatch.setattr(lifecycle, "report_incomplete", lambda reason, code: codes.append(code))
    return codes


@pytest.fixture
def run(tmp_path, request):
    """Return a factory for in-process syncers."""

    def make(path="run", **settings):
        (tmp_path / path).mkdir(exist_ok=True)
        run = Run(tmp_path / path, **settings)
        request.addfinalizer(run.end)
        return run

    return make
