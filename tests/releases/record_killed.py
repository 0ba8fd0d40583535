"""Records a killed run of a release, with that release's code from the git history.

All processes get SIGKILL while several merges follow the latest checkpoint, so only the journal and the tape have them.

Usage: python tests/releases/record_killed.py RELEASE...
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.children import wait_until
from support.stored_runs import FIXTURES, training_script

SHARDED = "--syncer-shards 2"
RECIPE = "--recipe-learners 1"
OPTIONS = {
    "b697e99": ("killed", "--wire-format int4"),
    "2546aff": ("killed", "--wire-format int4"),
    "58eaa23": ("killed", f"--wire-format int4 {SHARDED}"),
    "e0bdd8e": ("stream-killed", ""),
    "aed0e0f": ("killed", f"--wire-format int4 {SHARDED}"),
    "b0a7560": ("killed", "--wire-format int8"),
    "ec4ff43": ("killed", f"--wire-format int2 {SHARDED}"),
    "d3ee530": ("stream-killed", "--wire-format int4"),
    "9e787fb": ("killed", f"--wire-format int4 {RECIPE}"),
    "c479295": ("killed", SHARDED),
    "d243d5c": ("killed", f"--wire-format int4 {RECIPE} {SHARDED}"),
    "ea3e16b": ("killed", "--wire-format int4"),
    "28f61b4": ("killed", f"--wire-format int2 {RECIPE}"),
    "e31f70a": ("killed", f"--wire-format int4 {RECIPE} {SHARDED}"),
}
LAUNCH = (
    "launch --num-learners 2 --run-dir run --num-fragments 4 --sync-every 8 --checkpoint-every-seconds 10 "
    "--keep-checkpoints 2"
)
MIN_STEP = 30  # The learners have a checkpoint by then.
MIN_JOURNALED_MERGES = 6
LEFT_OUT = ("*token*", "*.pem", "*.key", "*.crt", "*lock", "address*", "resume*", "logs", "*.log", "training_args.bin")


def is_time_to_kill(run: Path) -> bool:
    """Return whether the run has trained before its latest checkpoint, and has merged every fragment since."""
    steps = [
        int(path.parent.name.removeprefix("step-")) for path in run.glob("checkpoints/step-*[0-9]/checkpoint.json")
    ]
    if max(steps, default=0) == 0:
        return False
    complete_lines = (run / "tape.jsonl").read_text().split("\n")[:-1]
    merges = [event for event in map(json.loads, complete_lines) if event["kind"] == "round"]
    later = [outer_step for _, outer_step in (merge["version"] for merge in merges) if outer_step > max(steps)]
    return len(later) >= MIN_JOURNALED_MERGES and later[-1] >= MIN_STEP


def kill_all(launcher: psutil.Popen) -> None:
    """Suspend all processes of a launch first, so that none of them reacts to the death of another."""
    processes = [launcher, *launcher.children(recursive=True)]
    for action in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                action(process)
    launcher.wait()


def without_private_files(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out credentials, logs and the files that name this machine."""
    if any(Path(member.name).match(pattern) for pattern in LEFT_OUT):
        return None
    member.uname = member.gname = ""
    return member


def record(release: str, directory: Path) -> None:
    """Train in ``directory`` with the code of ``release``, kill the run, and write its archive."""
    kind, options = OPTIONS[release]
    source = subprocess.run(
        ["git", "archive", release, "src"], cwd=FIXTURES.parents[1], capture_output=True, check=True
    )
    subprocess.run(["tar", "x"], input=source.stdout, cwd=directory, check=True)
    shutil.copy(training_script(release, kind), directory / "train.py")
    command = [sys.executable, "-m", "hf_diloco.cli.main", *f"{LAUNCH} {options} train.py".split()]
    environment = {**os.environ, "PYTHONPATH": str(directory / "src"), "PAUSE": "0.25"}
    environment["HF_DILOCO_TRANSPORT"] = "direct"  # It needs fewer processes, and stores the same.
    launcher = psutil.Popen(command, cwd=directory, env=environment)
    try:
        wait_until(lambda: launcher.poll() is not None or is_time_to_kill(directory / "run"), "merges in the journal")
        if launcher.poll() is not None:
            sys.exit(f"The run of {release} ended before it was killed.")
    finally:
        if launcher.poll() is None:
            kill_all(launcher)
    with tarfile.open(FIXTURES / release / f"{kind}.tar.gz", "w:gz") as archive:
        for name in ("run", "out"):
            archive.add(directory / name, name, filter=without_private_files)


if __name__ == "__main__":
    for release in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as directory:
            record(release, Path(directory))
