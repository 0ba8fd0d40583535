"""Tests that printed commands have no secrets, and still work in a shell."""

import shlex
import subprocess
from pathlib import Path

import pytest

from hf_diloco.core.masking import masked_command
from hf_diloco.launcher.instructions import join_command, own_command
from hf_diloco.storage.resume_command import RunCommands, resume_advice

HUB_TOKEN = "hf_" + "madeUp" * 6


@pytest.mark.fast
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--env HF_TOKEN=x=y", '--env HF_TOKEN="${HF_TOKEN:?}"'),
        ("--env=AWS_SECRET_ACCESS_KEY=x", '--env=AWS_SECRET_ACCESS_KEY="${AWS_SECRET_ACCESS_KEY:?}"'),
        ("--env PGPASSWORD=x", '--env PGPASSWORD="${PGPASSWORD:?}"'),
        ("--hub_token x --lr 1", '--hub_token "${HUB_TOKEN:?}" --lr 1'),
        ("--apiKey abc=", '--apiKey "${APIKEY:?}"'),
        ("+wandb.api_key=x", '+wandb.api_key="${WANDB_API_KEY:?}"'),
        ("--env HTTPS_PROXY=http://me:x@proxy", '--env HTTPS_PROXY="${HTTPS_PROXY:?}"'),
        ("--data 'https://host/a?X-Amz-Signature=x'", '--data "${DATA:?}"'),
        ("""--model_kwargs '{"token": "x"}'""", '--model_kwargs "${MODEL_KWARGS:?}"'),
        ("bash -c 'python a.py --token x'", 'bash -c "${C:?}"'),
        (f"train.py {HUB_TOKEN}", 'train.py "${SECRET:?}"'),
    ],
)
def test_secret_is_replaced_by_a_variable(arguments, expected):
    assert masked_command(shlex.split(arguments)) == expected


@pytest.mark.fast
def test_other_arguments_are_kept():
    words = shlex.split(
        "--token-file token --total-tokens 9 --env HF_TOKEN --env OMP_NUM_THREADS=1 'my train.py' --eos_token '</s>' "
        "--text_key body --use_auth_token --do_train --token true --tokenizer a --output_dir hf_runs_of_the_last_year "
        "--report_to wandb --data abfs://runs@account/a@1 --prompt 'Say: $(a) `b`'"
    )
    assert masked_command(words) == shlex.join(words)


@pytest.mark.fast
def test_every_printed_command_is_masked(tmp_path, monkeypatch):
    script = ["train.py", "--hub_token", "madeUp"]
    monkeypatch.setattr("sys.argv", ["hf-diloco", "join", "host:1", *script])
    commands = RunCommands(Path("run"), "", ["launch", *script])
    printed = [own_command(), join_command("host:1", "token", script), commands.extend(), commands.roll_back(1)]
    for command in (*printed, resume_advice(tmp_path, script)):
        assert command.endswith('train.py --hub_token "${HUB_TOKEN:?}"')


@pytest.mark.distributed
def test_shell_runs_a_masked_command_only_with_its_variables():
    command = ["/bin/sh", "-c", masked_command(["echo", "--hub_token", "x"])]
    assert subprocess.check_output(command, env={"HUB_TOKEN": "a  b"}) == b"--hub_token a  b\n"
    refused = subprocess.run(command, env={}, capture_output=True)
    assert (refused.stdout, b"HUB_TOKEN" in refused.stderr) == (b"", True)
