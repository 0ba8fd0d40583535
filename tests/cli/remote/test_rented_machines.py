"""Runs a job on hosts that share neither a network stack nor a directory, from the pasted line alone. Needs root."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from support.children import wait_until
from support.hub_models import download_model
from transformers import pipeline

from hf_diloco.storage.run_directory import RunDirectory

pytestmark = [
    pytest.mark.long,
    pytest.mark.extended,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root"),
]

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TOPICS = {"fruit": "apple pear plum grape", "animal": "dog cat horse sheep", "color": "red green blue yellow"}
ADDRESS = "10.99.0.1:29600"
IN_TERMINAL = "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))"


class Host:
    """A network namespace on a bridge. Its processes see its own directory in place of those of all hosts."""

    def __init__(self, root: Path, number: int, switch: str, stack: contextlib.ExitStack) -> None:
        self.home, self.log = root / "hosts" / str(number), root / f"{number}.log"
        self._namespace, self._stack = f"{switch}-{number}", stack
        self.home.mkdir(parents=True)
        ip(f"netns add {self._namespace}")
        stack.callback(ip, f"netns delete {self._namespace}")
        ip(f"-n {switch} link add port{number} type veth peer name eth0 netns {self._namespace}")
        ip(f"-n {switch} link set port{number} master bridge0 up")
        for command in (f"address add 10.99.0.{number}/24 dev eth0", "link set eth0 up", "link set lo up"):
            ip(f"-n {self._namespace} {command}")

    def start(self, line: str) -> psutil.Popen:
        """Paste a line into a new shell."""
        home = self.home.parent
        setup = 'mount --bind "$0" "$HOME" && cd "$HOME" && hostname "host-${0##*/}" && exec sh'
        words = ["ip", "netns", "exec", self._namespace, "unshare", "--mount", "--uts", "sh", "-c", setup]
        variables = {"HOME": str(home), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "TERM": "dumb"}
        variables |= {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
        with self.log.open("a") as log:
            process = psutil.Popen([*words, self.home], env=variables, stdin=subprocess.PIPE, stdout=log, stderr=log)
        with process.stdin:
            process.stdin.write(f"{line}\n".encode())
        self._stack.callback(kill, process)
        return process

    def run(self, line: str) -> str:
        self.log.write_text("")
        assert self.start(line).wait() == 0, self.log.read_text()
        return self.log.read_text()


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def kill(root: psutil.Popen) -> None:
    for process in [root, *root.children(recursive=True)] if root.poll() is None else []:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    root.wait()


@pytest.fixture
def hosts(tmp_path):
    switch = f"hf-diloco-test-{os.getpid()}"
    with contextlib.ExitStack() as stack:
        ip(f"netns add {switch}")
        stack.callback(ip, f"netns delete {switch}")
        ip(f"-n {switch} link add bridge0 up type bridge")
        yield [Host(tmp_path, number, switch, stack) for number in range(1, 7)]


def test_machines_come_and_go_and_a_laptop_operates_the_run(hosts, tmp_path):
    server, laptop, *machines = hosts
    # The namespaces have no route to the Hub, so each machine gets what it would download.
    download_model(MODEL, tmp_path / "hub")
    for machine in machines:
        shutil.copytree(tmp_path / "hub", machine.home / ".cache/huggingface/hub", symlinks=True)
    rows = [(f"{word} {number}", topic) for topic in TOPICS for word in TOPICS[topic].split() for number in range(500)]
    (server.home / "rows.json").write_text(json.dumps(rows))
    shutil.copyfile(Path(__file__).with_name("rented_job.py"), server.home / "train.py")

    command = f"hf-diloco syncer --listen 0.0.0.0:29600 --run-dir runs/a --expected-learners 3 train.py {MODEL}"
    syncer = server.start(f"python -c '{IN_TERMINAL}' {command}")
    line = wait_until(lambda: re.search("HF_DILOCO_TOKEN=.*", server.log.read_text()), "the line")[0].strip()
    directory = RunDirectory(server.home / "runs/a", create=False)
    assert line.endswith(f" hf-diloco join {ADDRESS} --fetch-job")
    learners = [machine.start(line) for machine in machines[:3]]

    def wait_for_merges(num_learners):
        def is_merged():
            assert all(learner.poll() is None for learner in learners), [one.log.read_text() for one in machines[:3]]
            status = json.loads(directory.status.read_text())
            return sum(row["tokens_merged"] > 0 for row in status["learners"]) == num_learners

        wait_until(is_merged, f"merges of {num_learners} learners", 600)

    wait_for_merges(3)
    secret = directory.token.read_text()[:64]
    assert not any(secret in " ".join(process.cmdline()) for one in learners for process in [one, *one.children(True)])

    (machines[0].home / "fail").touch()
    wait_until((directory.path / "failures.json").exists, "the failure")
    kill(learners.pop(0))
    shutil.rmtree(machines[0].home)
    learners.append(machines[3].start(line))
    wait_for_merges(4)

    shutil.copy(directory.syncer_secret, laptop.home)
    remote = f"{ADDRESS} --token-file syncer-secret"
    assert "RuntimeError: the GPU has fallen off the bus" in laptop.run(f"hf-diloco status {remote}")
    assert "Exported the model at step" in laptop.run(f"hf-diloco export {remote} model")
    assert all(learner.poll() is None for learner in learners)
    assert "The run is stopped at step" in laptop.run(f"hf-diloco stop {remote}")
    assert [process.wait(300) for process in (syncer, *learners)] == [1] * 4
    assert all("as `hf-diloco stop` asked" in machine.log.read_text() for machine in machines[1:])
    classify = pipeline("text-classification", str(laptop.home / "model"), device="cpu")
    assert [one["label"] for one in classify(["plum 7", "horse 7", "green 7"])] == list(TOPICS)
