"""Tests for the commands that a summary prints."""

from pathlib import Path

import pytest

from hf_diloco.storage.resume_command import NAME, RunCommands, launch_arguments, remember_resume_command, resume_advice

pytestmark = pytest.mark.fast


def test_syncer_keeps_its_options_but_not_an_earlier_rollback_or_length():
    arguments = ["syncer", "--no-tls", "--rollback-to", "5", "--skip-data", "--total-steps=80", "--extend"]
    commands = RunCommands(Path("my run"), "", arguments)
    assert commands.extend(90) == "hf-diloco syncer --extend --no-tls --total-steps 90"
    assert commands.roll_back(5, is_repeated=True) == (
        "hf-diloco reset last-rollback 'my run' && hf-diloco syncer --rollback-to 5 --no-tls --total-steps=80"
    )


def test_launch_gets_its_options_before_the_script_and_raises_the_length_of_both(tmp_path, monkeypatch):
    remember_resume_command(tmp_path, "hf-diloco launch --resume 'a $b.py' --max_steps 80")
    commands = RunCommands(tmp_path, "", launch_arguments(tmp_path))
    assert commands.extend(90) == "hf-diloco launch --total-steps 90 --resume 'a $b.py' --max_steps 90"
    monkeypatch.chdir(tmp_path)
    assert launch_arguments(tmp_path) == [], "its relative paths would be wrong here"


def test_secrets_are_not_stored_in_a_file_that_others_can_read(tmp_path):
    remember_resume_command(tmp_path, "hf-diloco launch --resume a.py --hub_token first")
    assert launch_arguments(tmp_path)[-1] == "first"
    (tmp_path / NAME).chmod(0o777)
    remember_resume_command(tmp_path, "hf-diloco launch --resume a.py --hub_token second")
    assert not (tmp_path / NAME).read_text()
    advice = resume_advice(tmp_path, ["a.py", "--hub_token", "second"])
    assert advice == 'To resume the run: a.py --hub_token "${HUB_TOKEN:?}"'
    remember_resume_command(tmp_path, "hf-diloco launch --resume a.py")
    assert launch_arguments(tmp_path) == ["launch", "--resume", "a.py"]
