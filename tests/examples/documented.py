"""Reads code blocks from the manual, runs the commands in them, and compares the saved models."""

import re
import shlex
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file
from support.children import Process

ROOT = Path(__file__).parents[2]


def first_block(page, containing):
    blocks = re.findall(r"^```\w*\n(.*?)^```", (ROOT / page).read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    return next(block for block in blocks if containing in block)


def first_command(page, containing):
    """Return one command of a block, without its comment."""
    lines = first_block(page, containing).replace("\\\n", "").splitlines()
    return next(line for line in lines if containing in line).partition(" #")[0]


def start(command, directory, log_name, environment=None, *, forks=False):
    """Start a command that begins with `hf-diloco` or `python`."""
    program, *arguments = shlex.split(command)
    module = {"hf-diloco": ["-m", "hf_diloco.cli.main"], "python": []}[program]
    words = [sys.executable, *module, *arguments]
    return Process(words, directory / log_name, environment, directory=directory, forks=forks)


def run(command, directory, environment=None, *, forks=False):
    """Run a command that must succeed, and return its output."""
    (directory / "command.log").unlink(missing_ok=True)
    process = start(command, directory, "command.log", environment, forks=forks)
    assert process.wait(800) == 0, process.tail()
    return process.log.read_text()


def assert_same_weights(first, second, name="model.safetensors"):
    torch.testing.assert_close(*(load_file(path / name) for path in (first, second)), rtol=0, atol=0)


def assert_shown(page, containing, output):
    """Check that the program has printed each line of a block, with any numbers, paths and addresses."""

    def general(text):
        return re.sub(r"\S*[\d/]\S*", "_", text)

    printed = general(output).splitlines()
    assert [line for line in general(first_block(page, containing)).splitlines() if line not in printed] == [], output
