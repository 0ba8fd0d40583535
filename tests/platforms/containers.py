"""Stand-ins for `docker build` and the kubelet, made of Linux namespaces. They need root.

The base image is the host's system directories, read-only, and a new virtual environment with PyTorch. All mounts are
private to the process that uses them.
"""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
from support.children import wait_until

ROOT = Path(__file__).resolve().parents[2]
SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc", "/opt", sys.base_prefix)
PATH = "/base/bin:/usr/sbin:/usr/bin:/sbin:/bin"
DIE_WITH_PARENT = ["setpriv", "--pdeathsig=KILL"]  # also if pytest is killed


def run(*command: object) -> None:
    subprocess.run(list(map(str, command)), check=True)


class Image:
    """The result of running the Dockerfile's steps in the directory ``root``, which may hold an earlier result."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.environment = {"PATH": PATH}
        self.user, self.workdir = "0:0", "/"
        for name in ("tmp", "proc", "dev", "sys"):
            (root / name).mkdir(parents=True, exist_ok=True)
        (root / "tmp").chmod(0o1777)
        self._run(f"python={shlex.quote(os.path.realpath(sys.executable))}; test -d /base || $python -m venv /base")
        shutil.copy(ROOT / "constraints.txt", root / "base")
        self._run("python3 -m pip install --quiet -c /base/constraints.txt torch")
        arguments: dict[str, str] = {}
        for line in (ROOT / "Dockerfile").read_text().replace("\\\n", " ").splitlines():
            instruction, _, rest = line.partition(" ")
            match instruction:
                case "" | "#" | "FROM" | "ENTRYPOINT":
                    pass
                case "ARG" | "ENV":
                    values = arguments if instruction == "ARG" else self.environment
                    expand = ["sh", "-c", f"printf '%s\\n' {rest}"]
                    words = subprocess.check_output(expand, env=self.environment, text=True).splitlines()
                    values.update(word.split("=", 1) for word in words)
                case "USER":
                    self.user = rest
                case "WORKDIR":
                    self.workdir = rest
                case "COPY":
                    self._copy(rest.split())
                case "RUN":
                    self._run(rest, arguments)
                case _:
                    raise AssertionError(f"cannot run: {line}")

    def _copy(self, words: list[str]) -> None:
        owner = words.pop(0).removeprefix("--chown=") if words[0].startswith("--") else "0:0"
        patterns = [line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")]
        context = [path for pattern in patterns for found in ROOT.glob(pattern) for path in (found, *found.rglob("*"))]
        target = self.root / words.pop().lstrip("/")
        for source in map(ROOT.joinpath, words):
            files = [path for path in context if path.is_relative_to(source) and path.is_file()]
            assert files, f".dockerignore excludes {source}"
            for path in (path for path in files if "__pycache__" not in path.parts):
                copy = target / path.relative_to(source if source.is_dir() else source.parent)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(path, copy)
        run("chown", "-R", owner, target)

    def _run(self, script: str, arguments: dict[str, str] | None = None) -> None:
        of_index = {name: value for name, value in os.environ.items() if name.startswith(("PIP_", "SSL_"))}
        run(*self.command(["sh", "-ec", script], self.user, {"PIP_QUIET": "1"} | of_index | (arguments or {}), []))

    def command(self, words: list[str], user: str, environment: dict[str, str], mounts: list[tuple]) -> list[str]:
        """Return a command that runs ``words`` as PID 1 in the image. A mount is (source, target, "ro" or "rw")."""
        lines = [["mount", "--rbind", path, f"{self.root}{path}"] for path in ("/dev", "/sys")]
        lines.append(["mount", "-t", "proc", "proc", f"{self.root}/proc"])
        for source, target, mode in [*((path, path, "ro") for path in SYSTEM if os.path.exists(path)), *mounts]:
            if os.path.isdir(source):
                lines.append(["mkdir", "-p", f"{self.root}{target}"])
            lines.append(["mount", "--bind", "-o", mode, str(source), f"{self.root}{target}"])
        uid, gid = user.split(":")
        drop = [] if uid == "0" else ["--no-new-privs", "--bounding-set=-all"]
        variables = [f"{name}={value}" for name, value in (self.environment | environment).items()]
        lines.append(["exec", "chroot", str(self.root), "setpriv", f"--reuid={uid}", f"--regid={gid}"])
        lines[-1] += ["--pdeathsig=keep"]  # a change of user would undo --kill-child
        lines[-1] += ["--clear-groups", *drop, "env", "-i", "-C", self.workdir, *variables, *words]
        script = "\n".join(map(shlex.join, lines))
        return [*DIE_WITH_PARENT, "unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-ec", script]


@contextlib.contextmanager
def network_namespace():
    """Yield the id of a process that holds a new network namespace, in which only loopback is up."""
    with subprocess.Popen([*DIE_WITH_PARENT, "unshare", "--net", "sleep", "infinity"]) as holder:
        try:
            own = os.readlink("/proc/self/ns/net")
            wait_until(lambda: os.readlink(f"/proc/{holder.pid}/ns/net") != own, "a network namespace")
            run(*inside(holder.pid), "ip", "link", "set", "lo", "up")
            yield holder.pid
        finally:
            holder.kill()


def inside(pid: int) -> list[str]:
    return [*DIE_WITH_PARENT, "nsenter", "--net", "--target", str(pid)]


class Cluster(contextlib.ExitStack):
    """Runs the pods of rendered Jobs. Each Job has a network namespace, and Services are entries in /etc/hosts."""

    def __init__(self, image: Image, objects: list[dict], directory: Path, secrets: dict[str, Path]) -> None:
        super().__init__()
        self._image, self.directory, self._secrets = image, directory, secrets
        self._jobs = {one["metadata"]["name"]: one["spec"]["template"] for one in objects if one["kind"] == "Job"}
        self._services = [one for one in objects if one["kind"] == "Service"]
        self._networks: dict[str, int] = {}
        self._num_pods = 0

    def connect(self) -> None:
        switch = inside(self.enter_context(network_namespace()))
        run(*switch, "ip", "link", "add", "switch", "up", "type", "bridge")
        hosts = ["127.0.0.1 localhost"]
        for number, (name, pod) in enumerate(self._jobs.items(), 1):
            pid = self._networks[name] = self.enter_context(network_namespace())
            run(*switch, "ip", "link", "add", f"p{number}", "type", "veth", "peer", "name", "eth0", "netns", pid)
            run(*switch, "ip", "link", "set", f"p{number}", "master", "switch", "up")
            run(*inside(pid), "ip", "address", "add", f"10.0.0.{number}/24", "dev", "eth0")
            run(*inside(pid), "ip", "link", "set", "eth0", "up")
            labels = pod["metadata"]["labels"].items()
            names = [one["metadata"]["name"] for one in self._services if one["spec"]["selector"].items() <= labels]
            hosts += [f"10.0.0.{number} {service}" for service in names]
        (self.directory / "hosts").write_text("\n".join(hosts) + "\n")

    def start(self, job: str) -> Pod:
        spec = self._jobs[job]["spec"]
        (container,) = spec["containers"]
        self._num_pods += 1
        own = self.directory / f"{job}-pod-{self._num_pods}"
        own.mkdir()
        mounts = [(self.directory / "hosts", "/etc/hosts", "ro")]
        for path in ("/tmp", self._image.workdir, self._image.environment["HOME"]):  # the container's writable layer
            run("cp", "-a", f"{self._image.root}{path}", own)
            mounts.append((own / Path(path).name, path, "rw"))
        security = spec["securityContext"]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in container["volumeMounts"]:
            source = self._volume(volumes[mount["name"]], own, security["fsGroup"])
            mounts.append((source, mount["mountPath"], "ro" if mount.get("readOnly") else "rw"))
        environment = {variable["name"]: variable["value"] for variable in container["env"]}
        user = f"{security['runAsUser']}:{security['runAsGroup']}"
        command = [*inside(self._networks[job]), *self._image.command(container["command"], user, environment, mounts)]
        pod = Pod(command, own / "log", spec["terminationGracePeriodSeconds"])
        self.callback(pod.kill)
        return pod

    def _volume(self, volume: dict, own: Path, group: int) -> Path:
        claim = volume.get("persistentVolumeClaim")
        path = self.directory / claim["claimName"] if claim else own / volume["name"]
        path.mkdir(exist_ok=True)
        if secret := volume.get("secret"):
            for item in secret["items"]:
                shutil.copy(self._secrets[secret["secretName"]] / item["key"], path / item["path"])
                (path / item["path"]).chmod(secret["defaultMode"])
        else:
            run("chmod", "-R", "g+rwX", path)  # as fsGroup does, also to the syncer's token
        run("chgrp", "-R", group, path)
        return path


class Pod:
    def __init__(self, command: list[str], log: Path, grace_seconds: float) -> None:
        self.log, self._grace_seconds = log, grace_seconds
        with log.open("wb") as output:
            self.process = psutil.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def text(self) -> str:
        return self.log.read_text(errors="replace")

    def delete(self) -> int:
        """Send SIGTERM to PID 1 and return its exit code. Fails where the kubelet would send SIGKILL."""
        self.process.children()[0].send_signal(signal.SIGTERM)
        return self.process.wait(self._grace_seconds)

    def kill(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
