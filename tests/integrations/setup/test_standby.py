"""Tests for the standby process, which imports torch and Transformers in advance to restart a learner quickly."""

import sys

import pytest
from support.children import Process

SCRIPT = """
import os, sys
print("begins", flush=True)
if "--change" in sys.argv:
    os.environ.setdefault("HF_HUB_ETAG_TIMEOUT", "7")
if "--dotenv" in sys.argv:
    exec("os.environ['HF_HUB_ETAG_TIMEOUT'] = '7'", {"__name__": "dotenv.main", "os": os})
if "--keep" in sys.argv:
    exec("os.environ['PYTORCH_NVML_BASED_CUDA_CHECK'] = '1'", {"__name__": "deepspeed", "os": os})
from huggingface_hub import constants
print(__name__, constants.HF_HUB_ETAG_TIMEOUT, sys.argv)
"""


@pytest.mark.distributed
@pytest.mark.parametrize("word", ["--keep", "--change", "--dotenv"])
@pytest.mark.long
def test_libraries_see_environment_changes_made_by_script(tmp_path, word):
    """A script that changes the environment is restarted in a fresh process."""
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    command = [sys.executable, "-m", "hf_diloco.integrations.standby", script, word]
    process = Process(command, tmp_path / "log")
    assert process.wait() == 0
    begins = ["begins"] * (1 + (word != "--keep"))
    assert process.tail().splitlines() == [*begins, f"__main__ {10 if word == '--keep' else 7} {[str(script), word]}"]
