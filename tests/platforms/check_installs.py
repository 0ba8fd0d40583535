"""Installs the committed code in separate environments and trains with it. Run with `make test-extra SUITE=installs`.

In each environment, the package is installed both from a git URL and from the wheel. The two must install the same
files, so training only needs to run once. The environments are reused between runs and need about 15 GB of disk space.
Requires uv and micromamba.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from packaging.version import Version

ROOT = Path(__file__).resolve().parents[2]
STREAM_TESTS = ["tests/data/test_sharding.py", "tests/data/test_file_reader.py"]
ADAPTER_TESTS = [
    "tests/integrations/test_adapter.py",
    "tests/integrations/data/test_custom_loaders.py",
    "tests/integrations/recipe/test_run_length.py",
    "tests/integrations/saving/test_outputs.py",
    "tests/integrations/saving/test_user_files.py",
]
UV_LIMITS = ("UV_CONSTRAINT", "UV_OVERRIDE", "UV_EXCLUDE_NEWER", "UV_RESOLUTION")
PRINT_VERSIONS = """
import importlib.metadata, platform
names = "hf-diloco torch transformers accelerate datasets huggingface_hub typer".split()
print("Python", platform.python_version(), *(f"{name} {importlib.metadata.version(name)}" for name in names))
"""


class OutdatedError(Exception):
    """The environment of the newest releases has an older one."""


@dataclass(frozen=True)
class Environment:
    conda_packages: tuple[str, ...]  # empty: a virtual environment of the running Python
    uv_options: tuple[str, ...]
    is_newest: bool = False


ENVIRONMENTS = {
    "conda": Environment(("python=3.14", "pytorch-cpu"), ()),
    "lowest": Environment((), ("--upgrade", "--resolution=lowest-direct")),
    "newest": Environment((), ("--upgrade",), is_newest=True),
}


def run(*command: object, cwd: Path | None = None, env: dict[str, str] | None = None) -> None:
    subprocess.run(list(map(str, command)), cwd=cwd, env=env, check=True, timeout=3600)


def uv(*arguments: object) -> None:
    run(sys.executable, "-m", "uv", "--quiet", *arguments)


def installed_files(prefix: Path) -> dict[Path, bytes]:
    package = next(prefix.glob("lib/python3*/site-packages/hf_diloco"))
    return {path: path.read_bytes() for path in package.rglob("*") if path.is_file() and path.suffix != ".pyc"}


def install(environment: Environment, prefix: Path, clone: Path) -> None:
    python = prefix / "bin" / "python"
    if not python.exists() and environment.conda_packages:
        run("micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", *environment.conda_packages)
    elif not python.exists():
        uv("venv", "--python", sys.executable, prefix)
    pip_install = ("pip", "install", "--python", python)
    extras = ("--extra", "dev") if environment.is_newest else ()
    uv(*pip_install, *environment.uv_options, "-r", clone / "pyproject.toml", *extras)
    uv(*pip_install, "pytest", "pytest-timeout", "hypothesis", "peft")
    uv(*pip_install, "--reinstall-package=hf-diloco", f"git+{clone.as_uri()}")
    from_git = installed_files(prefix)
    uv(*pip_install, "--reinstall-package=hf-diloco", *clone.glob("dist/*.whl"))
    assert installed_files(prefix) == from_git, "the wheel and the git URL install different files"
    run(python, "-c", PRINT_VERSIONS)
    if environment.is_newest:
        require_newest_torch(python)


def output_of(*command: object) -> str:
    return subprocess.check_output(list(map(str, command)), text=True, timeout=600)


def require_newest_torch(python: Path) -> None:
    """Fail if a constraint, another package or an outdated index has held PyTorch back."""
    installed = output_of(python, "-c", "from importlib.metadata import version; print(version('torch'))").strip()
    # This resolves PyTorch alone, without the constraints of the caller's environment.
    command = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--no-deps", "--python", str(python), "-"]
    env = {name: value for name, value in os.environ.items() if name not in UV_LIMITS}
    resolved = subprocess.check_output(command, input="torch", text=True, env=env, timeout=600)
    (available,) = re.findall(r"(?m)^torch==(\S+)", resolved)
    (pinned,) = re.findall(r"(?m)^torch==(\S+)", (ROOT / "constraints.txt").read_text("utf-8"))
    newest = max(Version(available), Version(pinned))
    if Version(installed) < newest:
        raise OutdatedError(f"PyTorch {installed} was installed, but {newest} has been released.")


def check(environment: Environment, prefix: Path, clone: Path, work: Path) -> None:
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "HF_DILOCO_"))}
    env |= {"PATH": f"{prefix / 'bin'}{os.pathsep}{env['PATH']}", "OMP_NUM_THREADS": "1"}
    work.mkdir()
    shutil.copy(clone / "tests/platforms/train_counting.py", work / "train.py")
    subprocess.run(["hf-diloco", "launch", "--help"], env=env, check=True, stdout=subprocess.DEVNULL)
    # Without this option, a release whose RPC is broken would pass on the direct transport.
    transport = ["--transport=rpc"] if environment.is_newest else []
    run("hf-diloco", "launch", "--num-learners=2", "--run-dir=run", *transport, "train.py", cwd=work, env=env)
    run("hf-diloco", "status", "run", cwd=work, env=env)
    run("python", "train.py", "--verify", "run/model", cwd=work, env=env)
    if environment.is_newest:
        run("pytest", "-q", "-m", "quick", "-n", "2", "--dist", "worksteal", cwd=clone, env=env)
    # Stream sharding depends on the internals of datasets.
    run("pytest", "-q", "-Wignore", *STREAM_TESTS, cwd=clone, env=env)
    # The launchers of Accelerate and PyTorch treat SIGTERM differently in each release.
    run("pytest", "-q", "-Wignore", "tests/processes/test_slow_save.py", cwd=clone, env=env)
    # The Trainer adapter depends on the internals of Transformers.
    run("pytest", "-q", "-Wignore", "-m", "not long", "tests/conformance", *ADAPTER_TESTS, cwd=clone, env=env)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=list(ENVIRONMENTS), default=list(ENVIRONMENTS))
    parser.add_argument("--directory", type=Path, default=Path.home() / ".cache" / "hf-diloco-installs")
    parser.add_argument("--install-only", action="store_true", help="Prepare the environments without training.")
    options = parser.parse_args()
    if not shutil.which("micromamba") and any(ENVIRONMENTS[name].conda_packages for name in options.only):
        parser.error("micromamba is not installed. Install it, or pass --only newest.")
    scratch = Path(tempfile.mkdtemp(prefix="hf-diloco-installs-"))
    clone = scratch / "clone"
    run("git", "clone", "--quiet", ROOT, clone)
    uv("build", "--wheel", "--python", sys.executable, clone)
    failures = {}
    for name in options.only:
        prefix = options.directory.resolve() / name
        try:
            install(ENVIRONMENTS[name], prefix, clone)
            if not options.install_only:
                check(ENVIRONMENTS[name], prefix, clone, scratch / name)
        except (subprocess.SubprocessError, OutdatedError) as error:
            failures[name] = f"FAILED: {error} See {scratch / name}."
    for name in options.only:
        print(f"{name}: {failures.get(name, 'installed' if options.install_only else 'passed')}")
    if not failures:
        shutil.rmtree(scratch)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
