"""Tests for the job of a run: packing it, and fetching and running it with `join --fetch-job`."""

import io
import os
import shlex
import tarfile
from pathlib import Path

import pytest
from support.stored_runs import RELEASES, contents, unpack

from hf_diloco.cli.commands.syncer import _update_job
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.launcher.instructions import join_instructions
from hf_diloco.launcher.job import description, packing
from hf_diloco.launcher.job.description import NAME, Description
from hf_diloco.launcher.job.fetching import fetch_job
from hf_diloco.launcher.job.packing import pack_job
from hf_diloco.storage.mirror.store import Store
from hf_diloco.storage.mirror.upload import Uploader
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.remote.client import RemoteRun
from hf_diloco.syncer.remote.offers import Offers

pytestmark = pytest.mark.distributed

SCRIPT = "import sys\nprint('ran with', sys.argv[1:], open('data/rows.txt').read())\nopen('output', 'w').close()\n"
HUB_TOKEN = "hf_" + "a1" * 17


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def packed(directory):
    with tarfile.open(directory.job) as archive:
        return {member.name: archive.extractfile(member).read() for member in archive}


def go_to(path):
    path.mkdir(exist_ok=True)
    os.chdir(path)  # `open_port` restores it


@pytest.fixture
def folder(port):
    write({"train.py": SCRIPT, "data/rows.txt": "three rows"})
    return Path.cwd()


def test_pasted_line_runs_the_job_on_an_empty_machine(hf_diloco, port, folder, tmp_path, monkeypatch):
    summary = pack_job(port.directory, [str(folder / "train.py"), "a b;$c", "{learner_id}", "--hub_token", HUB_TOKEN])
    assert "Set HUB_TOKEN on each machine" in summary
    assert HUB_TOKEN.encode() not in b"".join(packed(port.directory).values())
    port.write_status(address=port.address)
    local = hf_diloco("status", port.directory.path, "--join")[1]
    remote = hf_diloco("status", port.address, "--join", "--token-file", port.directory.syncer_secret)[1]
    (line,) = {line.strip() for line in (local + remote).splitlines() if "--fetch-job" in line}
    assignment, _, *words = shlex.split(line)
    assert words == ["join", port.address, "--fetch-job"]

    go_to(tmp_path / "machine")
    monkeypatch.setenv(*assignment.split("="))
    code, _, error = hf_diloco(*words, "--no-attach")
    assert code == 2
    assert "Set HUB_TOKEN" in error
    monkeypatch.setenv("HUB_TOKEN", "its own")
    code, out, _ = hf_diloco(*words, "--no-attach")
    assert code == 0
    assert """: train.py 'a b;$c' '{learner_id}' --hub_token "${HUB_TOKEN:?}"\n""" in out
    assert "ran with ['a b;$c', '0', '--hub_token', 'its own'] three rows" in out


def test_logged_instructions_have_no_token(port, folder):
    pack_job(port.directory, ["train.py"])
    for address in ("127.0.0.1:1", "0.0.0.0:1"):
        text = join_instructions(address, port.directory)
        assert port.directory.token.read_text()[:64] not in text
        assert f"hf-diloco status {port.directory.path} --join" in text


def test_join_without_the_flag_receives_and_runs_nothing(hf_diloco, port, folder, tmp_path, monkeypatch):
    pack_job(port.directory, ["train.py"])
    go_to(tmp_path / "machine")
    requests = []
    monkeypatch.setattr(Offers, "offer_job", requests.append)
    join = ["join", port.address, "--token-file", port.directory.token, "--no-attach"]
    assert hf_diloco(*join)[0] == 2
    write({"train.py": "print('my own script')"})
    assert hf_diloco(*join, "--fetch-job", "train.py")[0] == 2
    code, out, _ = hf_diloco(*join, "train.py")
    assert (code, requests) == (0, [])
    assert "my own script" in out
    assert list(Path().rglob("*.py")) == [Path("train.py")]


def test_job_needs_tls_the_token_and_a_script(hf_diloco, open_port, port, folder, tmp_path):
    plain = open_port(tmp_path / "plain", tls=False)
    assert "requires TLS" in hf_diloco("join", plain.address, "--token-file", plain.directory.token, "--fetch-job")[2]
    assert (
        "only over TLS" in hf_diloco("syncer", "--listen", "127.0.0.1:0", "--run-dir", "a", "--no-tls", "train.py")[2]
    )
    join = ["join", port.address, "--fetch-job", "--token-file"]
    assert "holds no job" in hf_diloco(*join, port.directory.token)[2]
    pack_job(port.directory, ["train.py"])
    go_to(tmp_path / "machine")
    assert hf_diloco(*join, open_port(tmp_path / "other").directory.token)[0] == 1
    assert os.listdir() == []


def test_private_and_ignored_files_are_left_out(port, folder, tmp_path):
    write({".env": "", ".git/config": "", "__pycache__/a.pyc": "", "hub.txt": HUB_TOKEN, tmp_path / ".netrc": ""})
    write({".gitignore": "out/\n*.log\n!kept.log", "out/model": "", "a.log": "", "kept.log": ""})
    write({"data/.gitignore": "/raw", "data/raw": "", "raw": "", tmp_path / "corpus.txt": "linked"})
    RunDirectory("old").read_or_make_token()
    Path("logins").symlink_to(tmp_path / ".netrc")
    Path("corpus").symlink_to(tmp_path / "corpus.txt")
    Path("loop").symlink_to(folder)
    Path("dangling").symlink_to("nowhere")
    os.mkfifo("pipe")
    assert "Left out: .env, .git, " in pack_job(port.directory, ["train.py"])
    files = packed(port.directory)
    assert set(files) == {
        NAME,
        "train.py",
        "data/rows.txt",
        ".gitignore",
        "data/.gitignore",
        "kept.log",
        "raw",
        "corpus",
    }
    assert files["corpus"] == b"linked"


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("train.py", f"login('{HUB_TOKEN}')"),
        ("train.py", f"wandb.login(key='{'0a' * 20}')"),
        ("sft.yaml", "password: hunter2"),
        ("sft.yaml", "dataset: https://me:hunter2@host/data"),
        ("notes.txt", "it is from-the-environment"),
    ],
)
def test_secret_in_a_file_is_refused_and_the_earlier_job_stays(port, folder, monkeypatch, name, line):
    monkeypatch.setenv("MY_API_KEY", "from-the-environment")
    pack_job(port.directory, ["train.py"])
    before = contents(port.directory.path)
    write({name: f"\n{line}\n"})
    with pytest.raises(ConfigError, match=f"^Line 2 of {name} contains a secret"):
        pack_job(port.directory, ["train.py"])
    assert contents(port.directory.path) == before


def test_references_to_secrets_are_packed(port, folder):
    lines = ["login(token=os.environ['HF_TOKEN'])", "f(password=password, key=layer_index_of_block_0)"]
    write(
        {"train.py": "\n".join([*lines, "url = f'https://{user}:{token}@host'", "key = 'bert-base-uncased-v2-large'"])}
    )
    pack_job(port.directory, ["train.py"])
    assert "train.py" in packed(port.directory)


def test_large_folder_is_refused_with_its_largest_files(port, folder, monkeypatch):
    write({"data/large": "x" * 5000})
    total = sum(map(len, contents(folder).values()))
    monkeypatch.setattr(packing, "MAX_BYTES", total)
    pack_job(port.directory, ["train.py"])
    monkeypatch.setattr(packing, "MAX_BYTES", total - 1)
    with pytest.raises(ConfigError, match=r"The largest are data/large \(5.0 kB\), train.py"):
        pack_job(port.directory, ["train.py"])


def test_commands_that_cannot_travel_are_refused(port, folder, tmp_path):
    write({tmp_path / "elsewhere.py": ""})
    with pytest.raises(ConfigError, match="is not among the job's files"):
        pack_job(port.directory, ["../elsewhere.py"])
    with pytest.raises(ConfigError, match="Two secret arguments"):
        pack_job(port.directory, ["train.py", HUB_TOKEN, HUB_TOKEN + "b"])


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("../outside", tarfile.REGTYPE),
        ("away/outside", tarfile.REGTYPE),
        ("a", tarfile.SYMTYPE),
        ("a", tarfile.LNKTYPE),
    ],
)
def test_no_member_writes_outside_of_the_directory(port, name, kind):
    member = tarfile.TarInfo(name)
    member.type, member.linkname = kind, "../outside"
    with tarfile.open(port.directory.job, "w:gz") as archive:
        archive.addfile(member, io.BytesIO())
    Path("job").mkdir()
    Path("job/away").symlink_to("..")
    with pytest.raises(DiLoCoError, match="cannot be unpacked"):
        fetch_job(RemoteRun.at(port.address, port.directory.token), Path("job"))
    assert not Path("outside").exists()
    assert os.listdir("job") == ["away"]


def test_edited_job_replaces_its_files_and_keeps_the_outputs(open_port, port, folder, tmp_path):
    job = tmp_path / "machine/job"
    pack_job(port.directory, ["train.py"])
    run = RemoteRun.at(port.address, port.directory.token)
    fetch_job(run, job)
    write({job / "out/checkpoint": "kept"})
    written_ns = (job / "train.py").stat().st_mtime_ns
    assert written_ns > 0
    fetch_job(run, job)
    assert (job / "train.py").stat().st_mtime_ns == written_ns  # Another learner may be reading it.

    Path("data/rows.txt").unlink()
    write({"train.py": "edited"})
    pack_job(port.directory, ["train.py", "--new"])
    resumed = RemoteRun.at(open_port(port.directory.path).address, port.directory.token)
    assert fetch_job(resumed, job).words() == ["train.py", "--new"]
    assert {str(name): text for name, text in contents(job).items() if name != Path(NAME)} == {
        "train.py": b"edited",
        "out/checkpoint": b"kept",
    }


@pytest.mark.parametrize(
    ("state", "is_continued", "changes"),
    [("stopped", False, True), ("finished", True, True), ("finished", False, False), ("training", True, False)],
)
def test_edit_applies_only_to_a_stopped_or_extended_run(port, folder, state, is_continued, changes):
    _update_job(port.directory, ["train.py"], is_continued=False)
    (port.directory.checkpoints / "step-1").mkdir()
    port.write_status(state)
    write({"train.py": "edited"})
    message = _update_job(port.directory, ["train.py"], is_continued=is_continued)
    assert (packed(port.directory)["train.py"] == b"edited") is changes
    assert ("keeps the job" in message) is not changes


def test_restored_run_has_its_job(folder, tmp_path):
    directory = RunDirectory(unpack(RELEASES[-1], "finished", tmp_path / "old"))
    pack_job(directory, ["train.py"])
    url = str(tmp_path / "mirror")
    Uploader(Store(url), directory).upload(max(directory.checkpoints.glob("step-*")), 1, directory.tape.stat().st_size)
    restored = RunDirectory(tmp_path / "new")
    restore_if_empty(restored, url)
    assert packed(restored) == packed(directory)
    assert not restored.syncer_secret.exists()


def test_missing_and_different_packages_are_named(monkeypatch):
    assert Description([], description.installed_packages(only_requested=True)).package_warnings() == []
    monkeypatch.setattr(description, "installed_packages", lambda: {"torch": "2.1", "peft": "1", "other": "1"})
    missing, different = Description([], {"torch": "2.2", "trl": "1.0", "peft": "1"}).package_warnings()
    assert missing.endswith(": trl==1.0")
    assert different.endswith(": torch 2.1 instead of 2.2")
