"""Tests that the ordinary mistakes of a first run get their remedy, and that no script trains alone in silence."""

import pickle
import re
from pathlib import Path

import pytest
import torch
from accelerate import Accelerator
from trainers import make_trainer, plugin
from typer.testing import CliRunner

import hf_diloco
from hf_diloco import DiLoCoCallback, DiLoCoPlugin, Run
from hf_diloco.cli.app import make_app
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.shared.setup.learner_id import become_learner
from hf_diloco.integrations.shared.setup.variables import SETTINGS

pytestmark = pytest.mark.fast

ADDRESS = "127.0.0.1:1"


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.name.startswith("hf_diloco")]


@pytest.mark.parametrize("use", [DiLoCoCallback, lambda: DiLoCoPlugin().attach(None)], ids=["callback", "plugin"])
@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [
        ("HF_DILOCO_TOKEN_FILE", "token", "HF_DILOCO_SYNCER is not set"),
        ("HF_DILOCO_LEARNER_ID", "0", "HF_DILOCO_SYNCER is not set"),
        ("HF_DILOCO_SYNCER", "", "HF_DILOCO_SYNCER is empty"),
        ("HF_DILOCO_SYNCR", ADDRESS, "Did you mean HF_DILOCO_SYNCER?"),
        ("hf_diloco_syncer", ADDRESS, "Did you mean HF_DILOCO_SYNCER?"),
        ("DILOCO_SYNCER", ADDRESS, "Did you mean HF_DILOCO_SYNCER?"),
        ("DILOCO_TOKEN", "secret", "Did you mean HF_DILOCO_TOKEN?"),
        ("HF_DILOCO_ADDRESS", ADDRESS, "address in HF_DILOCO_SYNCER"),
        ("HF_DILOCO_SYNCER_PORT", "1", "address in HF_DILOCO_SYNCER"),
        ("HF_DILOCO_TOKEN_PATH", "token", "Did you mean HF_DILOCO_TOKEN_FILE?"),
        ("HF_DILOCO_RECIPE_LEARNERS", "1", "pass --recipe-learners to `hf-diloco syncer`"),
    ],
)
def test_useless_variable_causes_one_warning(monkeypatch, caplog, use, name, value, remedy):
    monkeypatch.setenv(name, value)
    use()
    use()
    (warning,) = warnings_in(caplog)
    assert remedy in warning


def test_intended_setups_are_silent(monkeypatch, caplog):
    monkeypatch.setenv("HF_TOKEN", "secret")
    for name in ("SERVICE_HOST", "SYNCER_SERVICE_PORT", "SYNCER_PORT", "SYNCER_PORT_29600_TCP"):
        monkeypatch.setenv(f"HF_DILOCO_{name}", f"tcp://{ADDRESS}")
    DiLoCoCallback()
    monkeypatch.setenv("HF_DILOCO_TOKEN", "secret")
    DiLoCoCallback(syncer=None)
    assert warnings_in(caplog) == []


def test_variables_of_the_source_are_known():
    source = "".join(path.read_text("utf-8") for path in Path(hf_diloco.__file__).parent.rglob("*.py"))
    assert {name.lower() for name in re.findall(r"HF_DILOCO_(\w+)", source)} - set(SETTINGS) == set()


def test_late_variable_causes_a_warning(tmp_path, monkeypatch, caplog):
    trainer = make_trainer(tmp_path, DiLoCoCallback())
    monkeypatch.setenv("HF_DILOCO_SYNCER", ADDRESS)
    trainer.train()
    (warning,) = warnings_in(caplog)
    assert "new value of HF_DILOCO_SYNCER, and this script trains alone" in warning


@pytest.mark.parametrize("is_attached", [False, True])
@pytest.mark.parametrize("source", ["variable", "argument"])
def test_forgotten_callback_or_attach_causes_a_warning(monkeypatch, caplog, source, is_attached):
    if source == "variable":
        monkeypatch.setenv("HF_DILOCO_SYNCER", ADDRESS)
        assert hf_diloco.DiLoCoCallback
    else:
        DiLoCoPlugin(syncer=ADDRESS)
    if is_attached:
        become_learner(plugin())
    weight = torch.ones(1, requires_grad=True)
    weight.sum().backward()
    optimizer = torch.optim.SGD([weight])
    optimizer.step()
    optimizer.step()
    assert caplog.text.count("is training alone") == (0 if is_attached else 1)


@pytest.mark.parametrize(
    ("guess", "kind", "remedy"),
    [
        (lambda: DiLoCoCallback(syncer_address=ADDRESS), TypeError, "address in syncer"),
        (lambda: DiLoCoCallback(tokenfile="token"), TypeError, "Did you mean token_file?"),
        (lambda: DiLoCoCallback(inner_steps=50), TypeError, "pass --sync-every"),
        (lambda: DiLoCoCallback(plugin(), token="a"), TypeError, "Move token into DiLoCoPlugin"),
        (lambda: DiLoCoCallback().attach(Accelerator(cpu=True)), TypeError, "DiLoCoPlugin().attach(accelerator)"),
        (lambda: DiLoCoPlugin(outer_lr=0.7), TypeError, "pass --outer-lr"),
        (lambda: DiLoCoPlugin(ADDRESS), TypeError, "DiLoCoPlugin(syncer="),
        (lambda: make_trainer(Path(), DiLoCoPlugin()), TypeError, "callbacks=[DiLoCoCallback(plugin)]"),
        (lambda: Accelerator(kwargs_handlers=[DiLoCoPlugin()]), AssertionError, "plugin.attach(accelerator)"),
        (lambda: hf_diloco.DilocoCallback, AttributeError, "Use DiLoCoCallback"),
        (lambda: Run(lambda: None, num_learners=2), ConfigError, 'Run(["train.py"'),
        (lambda: DiLoCoCallback(syncer=ADDRESS), ConfigError, "set HF_DILOCO_TOKEN_FILE"),
        (lambda: DiLoCoCallback(syncer=ADDRESS, token=__file__), ConfigError, "is the path of a file"),
        (lambda: DiLoCoCallback(syncer=ADDRESS, token="hf_" + "a" * 34), ConfigError, "Hugging Face Hub"),
        (lambda: DiLoCoCallback(syncer=ADDRESS, token_file="ab" * 32), ConfigError, "must be a path"),
        (lambda: DiLoCoCallback(syncer=ADDRESS, token_file="token"), ConfigError, "is missing. Copy the file"),
        (lambda: DiLoCoCallback(syncer=ADDRESS, token_file="."), ConfigError, "is a directory. Copy the file"),
    ],
)
def test_wrong_guess_gets_the_right_form(tmp_path, monkeypatch, guess, kind, remedy):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(kind, match=re.escape(remedy)):
        guess()


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("launch --num_processes 2 train.py", "--num-learners for the number of learners, or --nproc-per-learner"),
        ("launch --num_learners 2 train.py", "Write it as --num-learners."),
        ("launch --config_file=a.yaml train.py", "Use --accelerate-config"),
        ("syncer --num-learners 2", "Use --expected-learners"),
        ("syncer --port 29600", "Use --listen"),
        (f"join {ADDRESS} --recipe-learners 1 train.py", "pass --recipe-learners to `hf-diloco syncer`"),
        (f"join --syncer {ADDRESS} train.py", "hf-diloco join HOST:PORT"),
    ],
)
def test_option_of_another_command_gets_the_right_form(command, remedy):
    words = command.split()
    result = CliRunner().invoke(make_app(words[0]), words)
    assert result.exit_code == 2
    assert remedy in result.output


def test_package_and_plugin_can_be_inspected():
    assert not hasattr(hf_diloco, "DiLoCoConfig")
    plugin = DiLoCoPlugin(drain_seconds=3.0)
    assert DiLoCoPlugin(**vars(plugin)) == plugin
    assert pickle.loads(pickle.dumps(plugin))._variables == plugin._variables
