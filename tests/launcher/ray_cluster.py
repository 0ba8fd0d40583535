"""Helpers for running a local Ray cluster with no external network access.

Each node has its own network namespace, process table and disk.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco.storage.run_directory import RunDirectory

UNSHARE = ["unshare", "--net", "--uts", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
_HEAD = "10.77.0.1:6379"
_ENVIRONMENT = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "disabled:",  # Ray otherwise reports that reporting is disabled
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # skips the route lookup of a public address to find a node's own
    "RAY_AUTH_MODE": "disabled",
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_agent_register_timeout_ms": "240000",  # the cores may be busy
    "RAY_worker_register_timeout_seconds": "240",
    "RAY_health_check_period_ms": "1000",
    "RAY_health_check_failure_threshold": "3",
}
# `ray start --address` refuses to run with the lookup skipped, so it is given the result instead.
_WORKER_CLI = """
import ray.scripts.scripts as cli
cli.ray_constants.ENABLE_RAY_CLUSTER = True
cli.services.node_ip_address_from_perspective = lambda _address=None: {address!r}
cli.main()
"""


class Node:
    """A simulated machine. Its `disk` directory is mounted at `home`, a path that is the same on every node."""

    def __init__(self, number: int, root: Path, home: Path) -> None:
        self.address = f"10.77.0.{number}"
        self.disk = root / f"node{number}"
        self._home = home
        (self.disk / "project").mkdir(parents=True)
        # Without this file, Ray queries cloud metadata services even if usage statistics are off.
        (self.disk / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
        (self.disk / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")  # no DNS
        (self.disk / "hosts").write_text(f"127.0.0.1 localhost node{number}\n")
        # When the pipe closes, the first process exits and the kernel kills all others.
        self._holder = subprocess.Popen([*UNSHARE, "bash", "-c", "cat; exit"], stdin=subprocess.PIPE)
        self.init = wait_until(psutil.Process(self._holder.pid).children, "the node's first process")[0]
        wait_until(self.init.children, "the node's namespaces")
        self.run("mount", "--bind", self.disk, home)
        for name in ("hosts", "nsswitch.conf"):
            self.run("mount", "--bind", self.disk / name, f"/etc/{name}")
        self.run("hostname", f"node{number}")
        self.run("ip", "link", "set", "lo", "up")

    def popen(self, log: Path, *words: object) -> subprocess.Popen:
        inherited = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        environment = inherited | _ENVIRONMENT | {"HOME": str(self._home), "RAY_TMPDIR": str(self._home)}
        command = ["nsenter", "--target", self.init.pid, "--net", "--uts", "--mount", "--pid", *words]
        with log.open("w") as output:
            return subprocess.Popen(
                list(map(str, command)), env=environment, stdout=output, stderr=output, start_new_session=True
            )

    def run(self, *words: object) -> None:
        log = self.disk / "setup.log"
        assert self.popen(log, *words).wait(DEADLINE_SECONDS) == 0, log.read_text()

    def processes(self, *patterns: str) -> list[psutil.Process]:
        """Return the node's processes whose command line contains one of the patterns."""
        found = []
        with contextlib.suppress(psutil.NoSuchProcess):
            for process in self.init.children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    if any(pattern in " ".join(process.cmdline()) for pattern in patterns):
                        found.append(process)
        return found

    def kill(self) -> None:
        self._holder.stdin.close()
        self._holder.wait()


class Cluster:
    """A Ray cluster. The first node is the head, and only the head has the training script and the run directory."""

    def __init__(self, root: Path) -> None:
        self.nodes: list[Node] = []
        self.project = root / "node1" / "project"
        self._root = root
        self._home = Path(tempfile.mkdtemp(dir="/tmp"))  # short enough for Ray's socket paths
        self._output = root / "output.txt"
        self._driver: subprocess.Popen | None = None

    def add_node(self, num_cpus: int = 1, num_gpus: int = 0) -> Node:
        node = Node(len(self.nodes) + 1, self._root, self._home)
        self.nodes.append(node)
        head = self.nodes[0]
        if node is head:
            node.run("ip", "link", "add", "eth0", "address", "02:00:00:00:00:01", "type", "bridge")
            start = ["-m", "ray.scripts.scripts", "start", "--head", "--include-dashboard=false", "--no-monitor"]
        else:
            port = f"port{len(self.nodes)}"
            cable = ["ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", str(node.init.pid)]
            subprocess.run(["nsenter", "--target", str(head.init.pid), "--net", *cable], check=True)
            head.run("ip", "link", "set", port, "master", "eth0", "up")
            start = ["-c", _WORKER_CLI.format(address=node.address), "start", f"--address={_HEAD}"]
        node.run("ip", "address", "add", f"{node.address}/24", "dev", "eth0")
        node.run("ip", "link", "set", "eth0", "up")
        start += [f"--node-ip-address={node.address}", f"--num-cpus={num_cpus}", f"--num-gpus={num_gpus}"]
        start += ["--disable-usage-stats", "--object-store-memory=80000000", f"--plasma-directory={self._home}"]
        start += ["--include-log-monitor=false"]
        log = node.disk / "start.log"
        for _ in range(3):  # Ray gives its agents a fixed 15 s to start, which busy cores can exceed
            if node.popen(log, sys.executable, *start).wait(DEADLINE_SECONDS) == 0:
                assert "external connectivity" not in log.read_text(), "Ray looked for a route out of the cluster"
                return node
        raise AssertionError(log.read_text())

    def launch(self, *words: object) -> None:
        command = ["env", "-C", self._home / "project", sys.executable, "-m", "hf_diloco.cli.main", "launch"]
        command += ["--backend", "ray", "--run-dir", "run", "--shutdown-seconds", 120, *words]
        self._driver = self.nodes[0].popen(self._output, *command)

    def signal(self, number: int) -> None:
        psutil.Process(self._driver.pid).children()[0].send_signal(number)

    def wait(self, seconds: float = DEADLINE_SECONDS) -> int:
        wait_until(lambda: self._driver.poll() is not None, "the end of launch", seconds)
        return self._driver.returncode

    def until(self, condition, what: str, seconds: float = DEADLINE_SECONDS) -> None:
        wait_until(lambda: condition() or self._driver.poll() is not None, what, seconds)
        assert condition(), self.output

    def merges_on(self, *nodes: Node, seconds: float = DEADLINE_SECONDS) -> None:
        """Wait until new tokens have been merged from a learner on each of the given nodes."""
        first = {}

        def has_merged(node):
            rows = [row for row in self.learners() if node.disk.name in row.host and row.state == "training"]
            return any(row.tokens_merged > first.setdefault(node, row.tokens_merged) for row in rows)

        for node in nodes:
            self.until(lambda node=node: has_merged(node), f"a merge from {node.address}", seconds)

    def learners(self):
        return self.directory.load_status().learners if (self.project / "run").exists() else []

    def assert_nothing_left(self) -> None:
        patterns = ("hf_diloco", "ray::Agent")
        wait_until(lambda: not any(node.processes(*patterns) for node in self.nodes), "the end of all processes")

    @property
    def directory(self) -> RunDirectory:
        return RunDirectory(self.project / "run", create=False)

    @property
    def output(self) -> str:
        return self._output.read_text()

    def close(self) -> None:
        for node in reversed(self.nodes):
            node.kill()
        if self._driver:
            self._driver.wait()
            print(self.output)
        shutil.rmtree(self._home)
