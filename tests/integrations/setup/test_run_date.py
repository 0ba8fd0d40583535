"""Tests that chat templates write the same date on every learner, on whichever day it starts."""

import contextlib
from datetime import date
from unittest.mock import Mock

import datasets
import pytest
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast
from transformers.utils import chat_template_utils

from hf_diloco.errors import ConfigError, JoinError, SyncerUnreachableError
from hf_diloco.integrations.shared.setup import run_date
from hf_diloco.integrations.shared.setup.rank_store import RankStore
from hf_diloco.links.port.inquiry import Answer
from hf_diloco.storage import events
from hf_diloco.storage.tape import Tape, begin_after

pytestmark = pytest.mark.fast

CHAT = [{"role": "user", "content": "a"}]
DATE = "2001-02-03"
# A rank must stop waiting for the date before rank 0 stops waiting for it, which PyTorch does after 30 minutes.
MAX_WAIT_MINUTES = 25


@pytest.fixture
def ask(monkeypatch):
    """Install the hooks for one test, and return the function that asks the syncer for its status."""
    for owner, name in ((chat_template_utils, "datetime"), (datasets.fingerprint.Hasher, "hash_bytes")):
        monkeypatch.setattr(owner, name, vars(owner)[name])
    run_date.use_run_date.__wrapped__()
    monkeypatch.setattr(run_date, "_dates", {})
    monkeypatch.setattr(run_date, "_RETRY_SECONDS", 0)
    for name, value in {"SYNCER": "127.0.0.1:1", "LEARNER_ID": "0", "TOKEN": "secret"}.items():
        monkeypatch.setenv(f"HF_DILOCO_{name}", value)
    ask = Mock(return_value=Answer({"run_date": DATE}))
    monkeypatch.setattr("hf_diloco.links.port.inquiry.ask", ask)
    return ask


def tokenizer_with(template="{{ strftime_now('%Y-%m-%d') }}"):
    return PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.WordLevel({"a": 0}, "a")), chat_template=template)


def render(*template):
    return tokenizer_with(*template).apply_chat_template(CHAT, tokenize=False)


def test_only_a_dated_template_asks_and_waits_for_the_syncer(ask):
    ask.side_effect = [ConnectionRefusedError(), Answer({}), ask.return_value]
    assert (render("plain"), ask.call_count) == ("plain", 0)
    assert (render(), render(), ask.call_count) == (DATE, DATE, 3)


def test_cache_of_another_day_is_not_used(ask, monkeypatch, tmp_path):
    def prepare():
        tokenizer = tokenizer_with()
        dataset = datasets.load_from_disk(tmp_path)
        return dataset.map(lambda row: {"text": tokenizer.apply_chat_template(row["chat"], tokenize=False)})

    datasets.Dataset.from_dict({"chat": [CHAT]}).save_to_disk(tmp_path)
    with monkeypatch.context() as alone:
        alone.delenv("HF_DILOCO_SYNCER")
        assert prepare()[0]["text"] > DATE
    assert prepare()[0]["text"] == DATE
    assert prepare().cache_files == prepare().cache_files


def test_run_of_an_earlier_release_uses_today_unless_a_date_is_given(ask, monkeypatch):
    ask.return_value = Answer({"run_date": None})
    assert date.today().isoformat() <= render() <= date.today().isoformat()
    monkeypatch.setenv("HF_DILOCO_RUN_DATE", DATE)
    assert render() == DATE
    monkeypatch.setenv("HF_DILOCO_RUN_DATE", "yesterday")
    with pytest.raises(ConfigError, match="YYYY-MM-DD"):
        render()


def test_missing_syncer_is_an_error_only_before_training(ask, monkeypatch):
    ask.side_effect = ConnectionRefusedError()
    monkeypatch.setenv("HF_DILOCO_JOIN_TIMEOUT_SECONDS", "0")
    with pytest.raises(SyncerUnreachableError, match="needs the run's date"):
        render()
    run_date.stop_asking_for_date()
    assert render() > DATE
    assert ask.call_count == 1


@pytest.fixture
def store(monkeypatch):
    """Give the learner two ranks, let each wait take a minute of virtual time, and return the ranks' store."""
    texts = {}
    store = Mock(publish=Mock(side_effect=texts.__setitem__), read=Mock(side_effect=texts.get))
    monkeypatch.setattr(RankStore, "find", lambda: store)
    sleep = Mock()
    monkeypatch.setattr(run_date, "time", Mock(monotonic=lambda: 60 * sleep.call_count, sleep=sleep))
    return store


@pytest.mark.parametrize("source", ["syncer", "variable", "no date", "token in the script"])
def test_rank_0_passes_its_date_on(ask, store, monkeypatch, caplog, source):
    with monkeypatch.context() as first:
        first.setattr(run_date, "_dates", {})
        if source != "syncer":
            ask.return_value = Answer({"run_date": None})
        if source == "variable":
            first.setenv("HF_DILOCO_RUN_DATE", DATE)
        if source == "token in the script":
            first.delenv("HF_DILOCO_TOKEN")
        texts = [render(), render()]
    ask.reset_mock()
    monkeypatch.setenv("RANK", "1")
    assert {text == DATE for text in (*texts, render())} == {source in ("syncer", "variable")}
    assert (store.publish.call_count, ask.call_count, caplog.text) == (1, 0, "")


@pytest.mark.parametrize("lacks", ["token", "route"])
@pytest.mark.parametrize(
    ("num_minutes", "arrives"), [(2, True), (MAX_WAIT_MINUTES, True), (MAX_WAIT_MINUTES + 1, False)]
)
def test_second_node_waits_for_a_slow_rank_0(ask, store, monkeypatch, lacks, num_minutes, arrives):
    """A rank that cannot ask the syncer waits until rank 0 publishes the date, and never uses today's instead."""
    monkeypatch.setenv("RANK", "1")
    if lacks == "token":
        monkeypatch.delenv("HF_DILOCO_TOKEN")
    else:
        ask.side_effect = ConnectionRefusedError()
    store.read.side_effect = [None] * num_minutes + [DATE]
    if not arrives:
        with pytest.raises(JoinError, match="the same HF_DILOCO_RUN_DATE"):
            render()
        monkeypatch.setenv("HF_DILOCO_RUN_DATE", DATE)
    assert render() == DATE
    assert run_date.time.sleep.call_count == min(num_minutes, MAX_WAIT_MINUTES)


@pytest.mark.parametrize("has_store", [True, False])
def test_rank_that_reaches_the_syncer_needs_no_other_rank(ask, store, monkeypatch, has_store):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setattr(RankStore, "find", lambda: store if has_store else None)
    assert (render(), run_date.time.sleep.call_count) == (DATE, 0)


@pytest.mark.parametrize("stored", [DATE, None])
def test_date_survives_a_restart_and_a_branch(tmp_path, stored):
    parent, branch = tmp_path / "tape.jsonl", tmp_path / "branch.jsonl"
    with contextlib.closing(Tape(parent)) as tape:
        assert date.today().isoformat() <= tape.run_date <= date.today().isoformat()
        tape.record(events.Start(run_date=stored))
    begin_after(parent, tape.size_bytes, branch)
    for path in (parent, branch):
        with contextlib.closing(Tape(path)) as reopened:
            assert reopened.run_date == stored
