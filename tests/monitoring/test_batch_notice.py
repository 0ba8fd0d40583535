"""Tests for the notice about the combined batch of a run without `--recipe-learners`."""

import io

import pytest
from rich.console import Console

from hf_diloco.monitoring.display import Display
from hf_diloco.storage.status_file import Status

pytestmark = pytest.mark.fast


def test_combined_batch_is_explained_once_when_a_second_learner_works():
    output = io.StringIO()
    with Display(Console(file=output, width=1000), explains_batch=True) as display:
        for batch_tokens in [], [512], [512, 1024], [512, 1024, 512]:
            display.update(Status(state="training", batch_tokens=batch_tokens))
    assert output.getvalue().count("--recipe-learners 1") == 1
    assert "about 1,536 tokens instead of 512" in output.getvalue()
