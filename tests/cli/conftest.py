"""Fixtures for the command line tests."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from launches import Launch

from hf_diloco.cli.main import main


@pytest.fixture
def launch(tmp_path: Path) -> Iterator[Callable[..., Launch]]:
    """Yield a factory for `Launch` objects, and kill any leftover processes after the test."""
    started: list[Launch] = []

    def start(*words: object, **settings: Any) -> Launch:
        started.append(Launch(tmp_path, *words, **settings))
        return started[-1]

    yield start
    for run in started:
        run.kill()


@pytest.fixture
def hf_diloco(monkeypatch, capsys):
    """Return a function that runs the CLI in this process and returns the exit code, stdout and stderr."""
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setenv("NO_COLOR", "1")

    def run(*words: object) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["hf-diloco", *map(str, words)])
        try:
            main()
        except SystemExit as exit_:
            code = exit_.code or 0
        else:
            code = 0
        return code, *capsys.readouterr()

    return run
