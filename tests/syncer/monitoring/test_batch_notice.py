"""Tests for the notice about the batch of a run."""

import io
import re

import pytest
from rich.console import Console

from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.monitoring.display import Display

pytestmark = pytest.mark.fast


def test_batch_of_a_recipe_is_printed_when_it_is_settled_and_when_it_changes():
    output = io.StringIO()
    with Display(Console(file=output, width=1000), explains_batch=True) as display:
        for size in None, 16, 16, None, 16, 8, 1:
            display.update(Status(state="training", recipe_batch_size=size))
    assert re.findall(r"One step of the recipe has (\d+ \w+)", output.getvalue()) == [
        "16 examples",
        "8 examples",
        "1 example",
    ]
