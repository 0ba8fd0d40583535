"""Tests for the address on which the syncer serves its metrics."""

from unittest.mock import Mock

import pytest
import typer

from hf_diloco.cli.commands import syncer

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("value", "host"), [("9400", "127.0.0.1"), ("0.0.0.0:9400", "0.0.0.0"), ("[::1]:9400", "::1")])
def test_metrics_stay_on_loopback_unless_a_host_is_named(value, host, hf_diloco, tmp_path, monkeypatch):
    monkeypatch.setattr(syncer, "StartingPort", Mock())
    monkeypatch.setattr(syncer, "serve", serve := Mock(side_effect=typer.Exit))
    hf_diloco("syncer", "--listen", "0.0.0.0:29600", "--run-dir", tmp_path, "--metrics-port", value)
    assert serve.call_args.args[:2] == (host, 9400)
