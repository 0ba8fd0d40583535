"""Tests the notices of a learner."""

import errno
import sys
from unittest import mock

import pytest
from tqdm.auto import tqdm

from hf_diloco.processes.terminal import show

pytestmark = pytest.mark.fast


def test_notice_gets_its_own_line_above_a_progress_bar(capsys):
    with tqdm(total=4):
        show("A notice.")
        first, second = (row.rpartition("\r")[2] for row in capsys.readouterr().err.split("\n"))
    assert first == "A notice."
    assert "0/4" in second


def test_full_disk_does_not_raise(monkeypatch):
    stream = mock.Mock(**{"write.side_effect": OSError(errno.ENOSPC, "No space left on device")})
    monkeypatch.setattr(sys, "stderr", stream)
    show("A notice.")
    stream.write.assert_called_once_with("A notice.")
