"""Tests for the notices about the batch of a run, with and without `--recipe-learners`."""

import io
import re

import pytest
from rich.console import Console

from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.monitoring.display import Display

pytestmark = pytest.mark.fast


def test_combined_batch_is_explained_once_when_a_second_learner_works():
    output = io.StringIO()
    with Display(Console(file=output, width=1000), explains_batch=True) as display:
        for batch_tokens in [], [512], [512, 1024], [512, 1024, 512]:
            display.update(Status(state="training", batch_tokens=batch_tokens))
    assert output.getvalue().count("--recipe-learners 1") == 1
    assert "about 1,536 tokens instead of 512" in output.getvalue()


def test_batch_of_a_recipe_is_printed_when_it_is_settled_and_when_it_changes():
    output = io.StringIO()
    with Display(Console(file=output, width=1000), explains_batch=True) as display:
        for size in None, 16, 16, None, 16, 8:
            display.update(Status(state="training", recipe_batch_size=size))
    assert re.findall(r"One step of the recipe has (\d+) examples", output.getvalue()) == ["16", "8"]
