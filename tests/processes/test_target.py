"""Tests that the runner starts a program in the same way as Python or the shell."""

import os
import subprocess
import sys

import pytest

from hf_diloco.errors import ConfigError
from hf_diloco.processes.target import RUNNER, Target

PROGRAM = """
import pickle, sys
class Own:
    size: int
pickle.dumps(Own())
print(__name__, __file__, sys.argv, sys.path, Own.__annotations__, "torch" in sys.modules)
sys.exit(3)
"""


def python(directory, *words, **environment):
    command, environment = [sys.executable, *words], {**os.environ, **environment}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.distributed
@pytest.mark.parametrize("program", [["package/train.py"], ["-m", "package.train"]])
def test_program_environment_matches_python(tmp_path, program):
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "train.py").write_text(PROGRAM)
    words = [*program, "-m", "two words", "--", "--no-attach"]
    expected = python(tmp_path, *words)
    assert expected[0] == 3
    assert python(tmp_path, "-m", RUNNER, *words) == expected


@pytest.mark.distributed
@pytest.mark.parametrize("options", [[], ["--no-attach"]])
def test_python_started_by_shell_script_loads_hooks_and_sitecustomize(tmp_path, options):
    (tmp_path / "sitecustomize.py").write_text("value = 7")
    (tmp_path / "train.py").write_text(
        "import sitecustomize, sys\n"
        "print(sitecustomize.value, 'hf_diloco.integrations.autoattach.hooks' in sys.modules)"
    )
    (tmp_path / "train.sh").write_text('#!/bin/sh\n"$1" train.py\n')
    (tmp_path / "train.sh").chmod(0o755)
    found = python(tmp_path, "-m", RUNNER, *options, "train.sh", sys.executable, PYTHONPATH=str(tmp_path))
    assert found == (0, f"7 {not options}\n", "")


@pytest.mark.fast
def test_console_command_resolves_to_entry_point(tmp_path, monkeypatch):
    (tmp_path / "trl").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "")
    assert Target.parse(["--", "trl", "sft"]) == Target("entry_point", "trl", ("sft",))


@pytest.mark.fast
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "No training program"),
        (["-m"], "No training program"),
        (["missing.py"], "'missing.py' does not exist"),
        (["--module=missing.train"], "'missing.train' does not exist"),
        (["-m", ".train"], "'.train' does not exist"),
        (["train.sh"], "chmod"),
    ],
)
def test_invalid_program_is_rejected(tmp_path, monkeypatch, words, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.sh").write_text("#!/bin/sh\n")
    with pytest.raises(ConfigError, match=message):
        Target.parse(words)
