"""Run commands as stages, and record the time of each stage and of each test in it.

All stages run, even if one fails. Without a stage, the records in build/stages are listed.

    python tests/stages.py "background: make lint" "make test" ".venv/bin/pytest tests/syncer"

A stage that begins with `background:` runs beside the later ones, and its output is shown at the end. So does one that
begins with `idle:`, but it gets only the CPU time that the others leave.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil
from support.cpu_time import FOLDER_VARIABLE, tree_cpu_seconds
from support.descendants import adopt_orphans

RECORDS = Path("build", "stages")
_RESULT = "result.json"
_MAX_NAME_LENGTH = 200
_ORPHAN_SECONDS = 10.0  # for the fork servers, which exit after pytest


@dataclass(frozen=True)
class Result:
    command: str
    exit_code: int
    seconds: float
    cpu_seconds: float


class Stage:
    """A shell command that runs under a process of its own, to which all of its CPU time is accounted."""

    def __init__(self, text: str) -> None:
        prefix, self.command = re.fullmatch(r"(?s)(?:(background|idle): *)?(.*)", text).groups()
        self.is_background, self._is_idle = prefix is not None, prefix == "idle"
        self.folder = RECORDS / re.sub(r"\W+", "-", self.command).strip("-")[:_MAX_NAME_LENGTH]
        self.log = self.folder / "output.log"
        self.process = multiprocessing.get_context("fork").Process(target=self._run)

    def start(self) -> None:
        print(f"\n== {self.command}{f' (in the background, see {self.log})' * self.is_background} ==", flush=True)
        if self.folder.exists():
            shutil.rmtree(self.folder)
        self.folder.mkdir(parents=True)
        self.process.start()

    def interrupt(self) -> None:
        """Pass Ctrl-C on to a stage in the background, which the terminal does not reach."""
        if self.is_background and self.process.is_alive():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGINT)

    def _run(self) -> None:
        adopt_orphans()
        if self.is_background:
            self._detach()
        began_at = time.monotonic()
        shell = subprocess.Popen(
            self.command, shell=True, env=os.environ | {FOLDER_VARIABLE: str(self.folder.absolute())}
        )
        while shell.returncode is None:
            pid, status = os.wait()  # also reaps the orphans
            if pid == shell.pid:
                shell.returncode = os.waitstatus_to_exitcode(status)
        seconds = time.monotonic() - began_at
        psutil.wait_procs(psutil.Process().children(), timeout=_ORPHAN_SECONDS)
        result = Result(self.command, shell.returncode, round(seconds, 1), round(tree_cpu_seconds(), 1))
        (self.folder / _RESULT).write_text(json.dumps(asdict(result)), encoding="utf-8")
        sys.exit(shell.returncode != 0)

    def _detach(self) -> None:
        os.setsid()
        with self.log.open("wb") as log, open(os.devnull, "rb") as nothing:
            for number, file in enumerate((nothing, log, log)):
                os.dup2(file.fileno(), number)
        if self._is_idle:
            os.nice(19)
            # Linux may divide the CPU among sessions first, so the new session also needs the lowest priority.
            with contextlib.suppress(OSError):
                Path("/proc/self/autogroup").write_text("19", encoding="utf-8")


def run(stages: list[Stage]) -> None:
    """Run the stages, and then show the output of those in the background."""
    try:
        for stage in stages:
            stage.start()
            if not stage.is_background:
                stage.process.join()
        for stage in stages:
            stage.process.join()
            if stage.is_background:
                print(f"\n== {stage.command} ==\n{stage.log.read_text(encoding='utf-8', errors='replace')}", flush=True)
    finally:
        for stage in stages:
            stage.interrupt()


def list_tests(folders: list[Path], num_rows: int) -> None:
    """Print the folders, files and tests that have used the most CPU time in these stages."""
    by_folder, by_file, by_test = Counter(), Counter(), Counter()
    for path in (path for folder in folders for path in folder.glob("*.jsonl")):
        for record in map(json.loads, path.read_text(encoding="utf-8").splitlines()):
            file = record["test"].partition("::")[0]
            by_folder["/".join(file.split("/")[:2])] += record["cpu_seconds"]
            by_file[file] += record["cpu_seconds"]
            by_test[record["test"]] += record["cpu_seconds"]
    for title, seconds_of in (("Folder", by_folder), ("File", by_file), ("Test", by_test)):
        if seconds_of:
            print(f"\n{'CPU s':>8}  {title}")
        for name, seconds in seconds_of.most_common(num_rows):
            print(f"{seconds:8.1f}  {name}")


def list_stages(folders: list[Path]) -> None:
    print(f"\n{'CPU s':>8}  {'Wall s':>8}  Result  Stage")
    for folder in folders:
        if not (folder / _RESULT).exists():
            print(f"{'?':>8}  {'?':>8}  {'none':6}  {folder.name}")
            continue
        result = Result(**json.loads((folder / _RESULT).read_text(encoding="utf-8")))
        verdict = "FAILED" if result.exit_code else "passed"
        print(f"{result.cpu_seconds:8.0f}  {result.seconds:8.0f}  {verdict}  {result.command}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stages", nargs="*", type=Stage, metavar="STAGE", help="a shell command")
    parser.add_argument("--rows", type=int, default=25, help="how many folders, files and tests to list")
    args = parser.parse_args()
    folders = [stage.folder for stage in args.stages] or sorted(RECORDS.glob("*/"))
    if not folders:
        parser.error(f"{RECORDS} has no records. Name a stage to run.")
    if RECORDS in folders or len(set(folders)) < len(folders):
        parser.error("the stages must be commands that differ in their letters or digits")
    began_at = time.monotonic()
    run(args.stages)
    list_tests(folders, args.rows)
    list_stages(folders)
    failed = [stage.command for stage in args.stages if stage.process.exitcode]
    if args.stages:
        verdict = f"Failed: {', '.join(failed)}" if failed else "All passed."
        print(f"\nThe stages took {time.monotonic() - began_at:.0f} s. {verdict}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
