"""Tests that the cluster and Accelerate configs in examples/ are valid and only use commands that exist."""

import dataclasses
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer.main
import yaml
from accelerate.commands.config.config_args import ClusterConfig, load_config_from_file
from accelerate.commands.launch import _validate_launch_command, launch_command_parser

from hf_diloco import DiLoCoPlugin, SyncerConfig
from hf_diloco.cli.app import make_app
from hf_diloco.launcher.commands import plan_launchers
from hf_diloco.links.port import syncer_secret
from hf_diloco.links.port.address_file import ADDRESS_FILE_VARIABLE
from hf_diloco.links.port.route import PROXY_VARIABLE

pytestmark = pytest.mark.fast

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"
CLUSTER_FILES = sorted(path for path in (EXAMPLES / "cluster").rglob("*") if path.is_file())
CHART = EXAMPLES / "cluster" / "kubernetes" / "chart"
CONFIGS = sorted((EXAMPLES / "configs").glob("*.yaml"))
DOCUMENTS = [ROOT / "docs" / "launch.md"]
PLACEHOLDERS = {"train.py"}  # the user's script


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


def words_of_lines(text: str) -> Iterator[list[str]]:
    """Yield each command in a shell script as a list of arguments."""
    for line in text.replace("\\\n", " ").splitlines():
        lexer = shlex.shlex(line.replace("$(", " ; ").strip(), posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        try:
            words = list(lexer)
        except ValueError:
            continue  # prose
        command: list[str] = []
        for word in [*words, ";"]:
            if set(word) <= set("();<>|&"):
                yield command
                command = []
            else:
                command.append(word)


def words_of_yaml(value: Any) -> Iterator[list[str]]:
    """Yield the argument lists and shell commands found in a YAML document."""
    if isinstance(value, dict):
        for item in value.values():
            yield from words_of_yaml(item)
    elif isinstance(value, list) and value and all(isinstance(item, str) for item in value):
        yield [re.sub(r"\$\(\w+\)", "1", word) for word in value]  # Kubernetes expands $(VARIABLE)
    elif isinstance(value, list):
        for item in value:
            yield from words_of_yaml(item)
    elif isinstance(value, str) and "\n" in value:
        yield from words_of_lines(value)


def commands_in(path: Path) -> list[list[str]]:
    """Return the `hf-diloco` and `accelerate launch` commands found in a file."""
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".yaml":
        text = re.sub(r'\$\{(\w+):\+(\S+)"\$\1"\}', r"\g<2>2", text)  # an option that is passed if its variable is set
        found = [words for document in yaml.safe_load_all(text) for words in words_of_yaml(document)]
        found += words_of_lines("\n".join(re.findall(r"^# +(.*)", text, re.MULTILINE)))
    elif path.suffix == ".md":
        found = list(words_of_lines("\n".join(re.findall(r"^```\w*\n(.*?)^```", text, re.MULTILINE | re.DOTALL))))
    else:
        text = text.replace('"$@"', "train.py" if "accelerate launch" in text else "")
        found = list(words_of_lines(re.sub(r'"\$\w+"', "2", text)))  # a value that any option accepts
    calls = []
    for words in found:
        for index, word in enumerate(words):
            if word == "hf-diloco" or words[index : index + 2] == ["accelerate", "launch"]:
                if words[index + 1 :][:1] not in ([], ["..."]):
                    calls.append([item for item in words[index:] if item != "..."])
                break
    return calls


def check_call(words: list[str], tmp_path: Path) -> None:
    """Assert that the called program accepts these arguments."""
    if words[0] == "accelerate":
        check_accelerate(words[2:])
        return
    for placeholder in PLACEHOLDERS & set(words):
        (tmp_path / placeholder).touch()
    command = typer.main.get_command(make_app())
    with command.make_context("hf-diloco", words[1:]) as context:
        name, found, rest = command.resolve_command(context, words[1:])
        with found.make_context(name, list(rest), parent=context) as inner:
            given = dict(inner.params)
    if "command" in given:
        check_call(list(given["command"]), tmp_path)
    if name == "shard":  # takes its settings from the coordinator; its --merge only lists code to import
        return
    settings = {field.name: given.get(field.name) for field in dataclasses.fields(SyncerConfig)}
    SyncerConfig(**{name: value for name, value in settings.items() if value is not None})


def check_accelerate(words: list[str]) -> None:
    args = launch_command_parser().parse_args(words)
    if args.config_file and "/" in args.config_file:
        assert (ROOT / args.config_file).exists(), args.config_file
    if args.training_script not in PLACEHOLDERS:
        assert (ROOT / args.training_script).exists(), args.training_script


@pytest.mark.parametrize(
    "path", [path for path in [*CLUSTER_FILES, *CONFIGS, *DOCUMENTS] if CHART not in path.parents], ids=name_of
)
def test_commands_exist(path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "examples").symlink_to(EXAMPLES)  # the commands run in the repository root
    calls = commands_in(path)
    assert calls or path.name == "README.md", f"{path} calls nothing of ours; or it is not found by this test"
    for words in calls:
        check_call(words, tmp_path)


def test_unknown_command_is_detected(tmp_path):
    for call in ("hf-diloco launhc train.py", "hf-diloco syncer --listen a:1 --run-dir b --min-quorm 1",
                 "hf-diloco guard accelerate launch --config_fiel a train.py", "accelerate launch no_such_script.py",
                 "hf-diloco syncer --listen a:1 --run-dir b --min-quorum -3"):  # fmt: skip
        (words,) = [words for words in words_of_lines(call) if words]
        with pytest.raises((Exception, SystemExit)):
            check_call(words, tmp_path)


@pytest.mark.parametrize("path", [path for path in CLUSTER_FILES if path.suffix == ".sbatch"], ids=name_of)
def test_shell_scripts_parse(path):
    done = subprocess.run(["bash", "-n", str(path)], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    options = re.findall(r"^#SBATCH --([\w-]+)", path.read_text(), re.MULTILINE)
    assert {"job-name", "requeue", "signal", "output"} <= set(options)


@pytest.mark.parametrize("path", [*CLUSTER_FILES, *DOCUMENTS], ids=name_of)
def test_environment_variables_exist(path):
    fields = {f"HF_DILOCO_{field.name.upper()}" for field in dataclasses.fields(DiLoCoPlugin)}
    others = {
        "HF_DILOCO_LOG_LEVEL",
        PROXY_VARIABLE,
        ADDRESS_FILE_VARIABLE,
        syncer_secret.VARIABLE,
        syncer_secret.FILE_VARIABLE,
    }
    assert set(re.findall(r"HF_DILOCO_[A-Z_]+[A-Z]", path.read_text())) <= fields | others


def test_chart_uses_flags_that_exist():
    """Rendering needs Helm, so `make test-extra SUITE=kubernetes` does that."""
    commands = typer.main.get_command(make_app()).commands
    for template, names in (("learners.yaml", ["join"]), ("syncer.yaml", ["syncer", "shard"])):
        flags = set(re.findall(r'"(--[\w-]+)=', (CHART / "templates" / template).read_text()))
        assert flags
        assert flags <= {flag for name in names for param in commands[name].params for flag in param.opts}


@pytest.mark.parametrize("path", CONFIGS, ids=name_of)
def test_accelerate_accepts_the_configs(path):
    config = load_config_from_file(str(path))
    assert isinstance(config, ClusterConfig)
    (launcher,) = plan_launchers(1, [path], None, [str(gpu) for gpu in range(8)])
    args = launch_command_parser().parse_args([*launcher.accelerate_options, "train.py"])
    known = {name.removeprefix("fsdp_") for name in vars(args)}
    for key in [*config.fsdp_config, *config.deepspeed_config]:
        assert key.removeprefix("fsdp_") in known, key
    args, _, _ = _validate_launch_command(args)
    assert args.num_processes == config.num_processes == launcher.num_processes
    assert args.use_fsdp == path.name.startswith("fsdp2")
    assert args.use_deepspeed == path.name.startswith("deepspeed")
    assert args.multi_gpu == path.name.startswith("multi_gpu")


@pytest.mark.parametrize(("codes", "num_starts", "code"), [("137 1 0", 3, 0), ("2 0", 1, 2), ("1 " * 30, 20, 1)])
def test_skypilot_restarts_the_syncer_only_if_that_may_help(codes, num_starts, code):
    script = yaml.safe_load((EXAMPLES / "cluster" / "skypilot" / "syncer.yaml").read_text())["run"]
    stand_ins = f"codes=({codes}); sleep() {{ :; }}; hf-diloco() {{ echo start; return ${{codes[index++]}}; }}\n"
    done = subprocess.run(["bash", "-c", stand_ins + script], capture_output=True, text=True, check=False)
    assert (done.stdout.count("start"), done.returncode) == (num_starts, code)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_accepts_the_syncer_unit():
    unit = EXAMPLES / "cluster" / "systemd" / "hf-diloco-syncer.service"
    result = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert unit.name not in result.stderr  # an unknown key or a bad value is only a warning
    assert [call[:2] for call in commands_in(unit)] == [["hf-diloco", "syncer"]]
