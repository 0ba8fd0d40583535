import dataclasses
import json
import logging
import signal
import socket

import pytest
import torch

import hf_diloco as library
from hf_diloco.cli.app import COMMANDS
from hf_diloco.cli.commands.syncer import parse_listen
from hf_diloco.core.settings import SyncerConfig, config_to_dict
from hf_diloco.errors import ConfigError
from hf_diloco.links.port import handshake
from hf_diloco.protocol.messages import Hello
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import Facts, save_run

pytestmark = pytest.mark.fast


@pytest.fixture
def untouched_process():
    """Restore the global process state after the test, because the `syncer` command modifies it."""
    root, handlers = (
        logging.getLogger(),
        {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)},
    )
    before, levels = list(root.handlers), (root.level, logging.getLogger("hf_diloco").level)
    yield
    for handler in [handler for handler in root.handlers if handler not in before]:
        root.removeHandler(handler)
        handler.close()
    root.setLevel(levels[0])
    logging.getLogger("hf_diloco").setLevel(levels[1])
    logging.captureWarnings(False)
    for number, action in handlers.items():
        signal.signal(number, action)


# Help and usage errors


def test_help_lists_the_commands(hf_diloco):
    code, out, _ = hf_diloco("--help")
    assert code == 0
    assert [command for command in COMMANDS if f"\n  {command} " not in out] == []


@pytest.mark.parametrize("command", ["launch", "syncer", "chaos"])
def test_help_starts_with_the_options_of_a_first_run(hf_diloco, command):
    short, full = (hf_diloco(command, flag)[1] for flag in ("--help", "--help-all"))
    assert full.startswith(short)
    assert short.count("\n  -") <= 14 < full.count("\n  -")
    assert "--help-all" in short


def test_version_flag_prints_the_version(hf_diloco):
    assert hf_diloco("--version") == (0, "hf-diloco 0.16.0\n", "")


@pytest.mark.parametrize("command", ["launch", "syncer", "chaos"])
def test_every_setting_has_a_documented_flag(hf_diloco, command):
    code, out, _ = hf_diloco(command, "--help-all")
    assert code == 0
    flags = {"num_shards": "--data-shards", "link_timeout_seconds": "--heartbeat-timeout-seconds"}
    for field in dataclasses.fields(SyncerConfig):
        assert flags.get(field.name, f"--{field.name.replace('_', '-')}") in out
        assert field.metadata["help"].split()[0] in out
    assert "(0.8)" in out  # defaults are shown
    assert "(auto)" in out
    assert out.count("(--num-learners)") == (0 if command == "syncer" else 2)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["launch"], "Usage"),
        (["nonsense"], "nonsense"),
        (["launch", "--num-learners", "0", "SCRIPT"], "--num-learners"),
        (["launch", "SCRIPT", "--num-learners", "2"], "before the script: hf-diloco launch --num-learners 2 train.py"),
        (["launch", "--num-learners", "2", "missing.py"], "missing.py"),
        (
            ["launch", "--num-learners", "2", "--min-quorum", "3", "SCRIPT"],
            "Lower --min-quorum, or raise --expected-learners",
        ),
        (
            ["launch", "--num-learners", "2", "--min-quorum", "3", "SCRIPT"],
            "--min-quorum 3 is above --expected-learners 2",
        ),
        (["launch", "--num-learners", "2", "--wire-format", "fp8", "SCRIPT"], "Error: --wire-format 'fp8' is"),
        (["launch", "--num-learners", "2", "--outer-lr", "fast", "SCRIPT"], "--outer-lr"),
        (["launch", "--num-learners", "2", "--run-dir", "USED", "SCRIPT"], "choose another --run-dir"),
        (["launch", "--num-learners", "2", "--expected-learners", "3", "SCRIPT"], "--expected-learners 3 is above"),
        (["launch", "--num-learners", "2", "--run-dir", "train.py", "SCRIPT"], "is not a directory"),
        (["launch", "--num-learners", "2", "--resume", "SCRIPT"], "requires the --run-dir"),
        (["launch", "--num-learners", "2", "--resume", "--run-dir", "new", "SCRIPT"], "has no run to resume"),
        (["launch", "--num-learners", "2", "--resume", "--run-dir", "BEGUN", "--overlap-steps=5", "SCRIPT"], "not 5"),
        (["launch", "--num-learners", "2", "--max-restarts", "-1", "SCRIPT"], "--max-restarts"),
        (["launch", "--num-learners", "2", "--nproc-per-learner", "0", "SCRIPT"], "--nproc-per-learner"),
        (["launch", "--num-learners", "2", "--accelerate-config", "missing.yaml", "SCRIPT"], "missing.yaml"),
        (
            ["launch", "--num-learners", "2", "--accelerate-config", "SCRIPT", "SCRIPT"],
            "not an Accelerate config file",
        ),
        (["chaos", "--kinds", "kill:learner,flood", "SCRIPT"], "fault 'flood'. Choose from kill:learner, kill:rank"),
        (["chaos", "--min-quorum", "9", "SCRIPT"], "--min-quorum 9 is above --expected-learners 3"),
        (["chaos", "--run-dir", "USED", "SCRIPT"], "is not empty. Choose another --run-dir."),
        (["launch", "--num-learners", "2", "-m", "no_such_module"], "no_such_module"),
        (["launch", "--num-learners", "2", "--env", "NOT_SET", "SCRIPT"], "must be NAME=VALUE"),
        (["launch", "--num-learners", "2", "--data-shards", "0", "SCRIPT"], "--data-shards 0"),
        (["launch", "--num-learners", "2", "outer_lr=1.py"], "outer_lr=1.py"),
        (["join", "SCRIPT", "--lr", "1"], "--lr"),
        (["launch", "--num-learners", "2", "--backend", "slurm", "SCRIPT"], "Use local or ray"),
        (["launch", "--num-learners", "2", "--nodes-per-learner", "2", "SCRIPT"], "require --backend ray"),
        (["launch", "--num-learners", "2", "--backend", "ray", "--listen", "[::1]:0", "SCRIPT"], "cannot reach"),
        (["join", "29600", "SCRIPT"], "'29600'"),
        (["join", "127.0.0.1:1", "SCRIPT"], "pass --token-file before the script"),
        (["join", "127.0.0.1:1", "missing.py"], "missing.py"),
        (["guard"], "Usage"),
        (["guard", "no-such-program", "train.py"], "there is no program 'no-such-program'"),
        (["syncer", "--run-dir", "a"], "--listen"),
        (["syncer", "--listen", "here", "--run-dir", "a"], "'here' is not an address"),
        (["syncer", "--listen", "127.0.0.1:99999", "--run-dir", "a"], "not an address"),
        (["syncer", "--listen", "192.0.2.1:0", "--run-dir", "a"], "cannot listen at 192.0.2.1:0"),
        (["syncer", "--listen", "no-such-host.invalid:0", "--run-dir", "a"], "cannot listen at no-such-host.invalid:0"),
        (
            ["syncer", "--listen", "127.0.0.1:0", "--run-dir", "a", "--min-quorum", "0"],
            "--min-quorum 0 is out of range",
        ),
        (["syncer", "--listen", "127.0.0.1:0", "--run-dir", "USED"], "choose another --run-dir"),
        (["syncer", "--listen", "127.0.0.1:0", "--run-dir", "BEGUN", "--overlap-steps=5"], "--overlap-steps 2, not 5"),
    ],
)
def test_usage_errors_exit_with_code_2(hf_diloco, tmp_path, monkeypatch, words, said):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("")
    for name in ("used", "begun"):
        RunDirectory(name).tape.write_text('{"kind": "values"}\n')
        (RunDirectory(name).checkpoints / "step-00000001").mkdir()
    RunDirectory("begun").config.write_text(json.dumps(config_to_dict(SyncerConfig())))
    names = {"SCRIPT": "train.py", "USED": "used", "BEGUN": "begun"}
    code, out, err = hf_diloco(*(names.get(word, word) for word in words))
    assert code == 2
    assert said in out + err
    assert "Traceback" not in err
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--listen", "127.0.0.1:0", "--go-back-to", "3"], "has no checkpoint for step 3. It is empty"),
        (["--listen", "127.0.0.1:TAKEN"], "cannot listen at 127.0.0.1"),
        (["--listen", "203.0.113.1:0"], "cannot listen at 203.0.113.1"),
        (["--listen", "127.0.0.1:0", "--outer-lr", "-1"], "--outer-lr"),
        (["--listen", "127.0.0.1:0", "--outer-lr", "inf"], "--outer-lr"),
        (["--listen", "127.0.0.1:0", "--start-timeout-seconds", "inf"], "--start-timeout-seconds"),
    ],
)
def test_syncer_startup_failure_leaves_no_files(hf_diloco, untouched_process, tmp_path, monkeypatch, words, said):
    monkeypatch.setattr(handshake, "_BIND_SECONDS", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        words = [word.replace("TAKEN", str(taken.getsockname()[1])) for word in words]
        code, _, err = hf_diloco("syncer", "--run-dir", tmp_path / "new", *words)
    assert code == 2
    assert said in err
    assert not any(tmp_path.iterdir())


def test_failed_restart_does_not_change_the_port(hf_diloco, untouched_process, tmp_path, monkeypatch):
    monkeypatch.setattr(handshake, "_BIND_SECONDS", 0.1)
    with RunDirectory(tmp_path) as directory:
        directory.tape.write_text('{"kind": "start", "incarnation": 1, "seconds": 0.0}\n')
        directory.config.write_text(json.dumps(config_to_dict(SyncerConfig())))
        directory.status.write_text("{}")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        directory.write_address(address)
        for words in (["--go-back-to", "3"], []):
            code, _, err = hf_diloco("syncer", "--run-dir", tmp_path, "--listen", "127.0.0.1:0", *words)
            assert code == 2
        assert f"cannot listen at {address}" in err, "it looked for another port"
    assert directory.read_address() == address


def test_unwritable_run_directory_exits_with_code_1(hf_diloco):
    code, _, err = hf_diloco("syncer", "--listen", "127.0.0.1:0", "--run-dir", "/proc/a")
    assert code == 1
    assert "cannot be written" in err
    assert "Traceback" not in err


# Export


def checkpoint(directory: RunDirectory, step: int) -> None:
    hello = Hello(
        incarnation="a", host="here", shapes=(("weight", (2,)),), constants_digest="", total_steps=10,
        num_shards=None, library_version=library.__version__, global_step=0, held=(),
    )  # fmt: skip
    run_spec = RunSpec.from_first(SyncerConfig(), 0, hello)
    state, initial_model = GlobalState(run_spec.layout, run_spec.config), InitialModel()
    for index, fragment in enumerate(run_spec.layout.fragments):
        state.set_initial(index, torch.full((fragment.num_parameters,), float(step)))
    initial_model.restore({}, {"vocab.txt": b"a"}, [])
    facts = Facts(
        incarnation=1, outer_step=step, started=True, known_learners=[0], accounts=[], num_merges=0,
        num_participants=0, tape_bytes=0,
    )  # fmt: skip
    save_run(directory.checkpoints, run_spec, state, initial_model, facts)


def exported(out) -> float:
    from safetensors.torch import load_file

    return load_file(out / "model.safetensors")["weight"][0].item()


def test_export_without_a_checkpoint_is_an_error(hf_diloco, tmp_path):
    directory = RunDirectory(tmp_path / "run")
    directory.tape.write_text("{}\n")
    code, _, err = hf_diloco("export", tmp_path / "run", tmp_path / "out")
    assert code == 1
    assert "holds no checkpoint yet" in err


def test_export_of_a_missing_run_is_a_usage_error(hf_diloco, tmp_path):
    code, _, err = hf_diloco("export", tmp_path / "run", tmp_path / "out")
    assert code == 2
    assert "There is no run directory" in err
    assert not (tmp_path / "run").exists()
    (tmp_path / "data").mkdir()
    code, _, err = hf_diloco("export", tmp_path / "data", tmp_path / "out")
    assert code == 2
    assert "is not a run directory: it has no event tape (tape.jsonl)" in " ".join(err.split())


@pytest.mark.filterwarnings("ignore:the architecture")
def test_export_uses_the_newest_or_named_checkpoint(hf_diloco, tmp_path):
    directory = RunDirectory(tmp_path / "run")
    for step in (7, 9):
        checkpoint(directory, step)
    code, out, _ = hf_diloco("export", tmp_path / "run", tmp_path / "out")
    assert code == 0
    assert "at step 9" in out
    assert exported(tmp_path / "out") == 9
    assert hf_diloco("export", tmp_path / "run", tmp_path / "seven", "--checkpoint", 7)[0] == 0
    assert exported(tmp_path / "seven") == 7
    code, _, err = hf_diloco("export", tmp_path / "run", tmp_path / "eight", "--checkpoint", 8)
    assert code == 2
    assert "Available steps: 7, 9" in err


@pytest.mark.filterwarnings("ignore:the architecture")
def test_export_overwrites_only_with_force(hf_diloco, tmp_path):
    checkpoint(RunDirectory(tmp_path / "run"), 9)
    out = tmp_path / "out"
    out.mkdir()
    (out / "mine.txt").write_text("mine")
    code, _, err = hf_diloco("export", tmp_path / "run", out)
    assert code == 2
    assert "is not empty" in err
    code, _, err = hf_diloco("export", tmp_path / "run", out, "--force")
    assert code == 2
    assert "was not written by hf-diloco" in err
    (out / "mine.txt").unlink()
    assert hf_diloco("export", tmp_path / "run", out)[0] == 0
    assert hf_diloco("export", tmp_path / "run", out, "--force")[0] == 0
    assert exported(out) == 9
    code, _, err = hf_diloco("export", tmp_path / "run", out / "model.safetensors", "--force")
    assert code == 2
    assert "is a file" in err


@pytest.mark.filterwarnings("ignore:the architecture")
def test_export_does_not_overwrite_unrelated_directories(hf_diloco, tmp_path):
    directory = RunDirectory(tmp_path / "box" / "run")
    checkpoint(directory, 9)
    (tmp_path / "box" / "notes.txt").write_text("mine")
    for out in (directory.path, directory.checkpoints, directory.path / "new", tmp_path / "box"):
        code, _, err = hf_diloco("export", directory.path, out, "--force")
        assert code == 2, out
        assert "overlaps the run directory" in err
    assert hf_diloco("export", directory.path, directory.model)[0] == 0
    (tmp_path / "mine" / "sub").mkdir(parents=True)
    code, _, err = hf_diloco("export", directory.path, tmp_path / "mine", "--force")
    assert code == 2
    assert "holds sub: --force replaces exported models only" in err
    assert (tmp_path / "box" / "notes.txt").read_text() == "mine"
    assert (tmp_path / "mine" / "sub").is_dir()


def test_export_reports_which_file_is_corrupt(hf_diloco, tmp_path):
    directory = RunDirectory(tmp_path / "run")
    checkpoint(directory, 9)
    (directory.checkpoints / "step-00000009" / "fragment-0000.safetensors").write_bytes(b"")
    code, _, err = hf_diloco("export", tmp_path / "run", tmp_path / "out", "--checkpoint", 9)
    assert code == 1
    assert "fragment-0000.safetensors is broken" in err


# Listen addresses


@pytest.mark.parametrize(
    ("listen", "expected"),
    [("127.0.0.1:0", ("127.0.0.1", 0)), ("[::1]:29600", ("::1", 29600)), ("host.example:1", ("host.example", 1))],
)
def test_listen_addresses_are_parsed(listen, expected):
    assert parse_listen(listen) == expected


@pytest.mark.parametrize("listen", ["", "host", ":1", "host:", "host:-1", "host:x", "host:65536"])
def test_invalid_listen_addresses_are_rejected(listen):
    with pytest.raises(ConfigError, match="not an address"):
        parse_listen(listen)
