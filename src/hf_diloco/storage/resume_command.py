"""Stores the command that resumes a run, and derives from it the commands that extend the run or roll it back."""

import contextlib
import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from hf_diloco.core.masking import masked_command
from hf_diloco.systems import permission_bits

NAME = "resume-command"
_ROLLBACK_OPTIONS = ("--rollback-to", "--go-back-to")
# The last two are arguments of a script, whose length has to match that of the run.
_LENGTH_OPTIONS = ("--total-steps", "--max_steps", "--max_train_steps")


def remember_resume_command(run_dir: Path, command: str) -> None:
    """Store the command that resumes a launched run, unless it has secrets and the file cannot be kept private."""
    words = shlex.split(command)
    has_secrets = masked_command(words) != shlex.join(words)
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
    with contextlib.suppress(OSError), open(os.open(run_dir / NAME, flags, 0o600), "wb") as file:
        # Some file systems ignore the requested mode, and an existing file keeps its own.
        is_private = not permission_bits(file.fileno()) & 0o077
        if is_private or not has_secrets:
            file.write(os.fsencode(f"cd {shlex.quote(os.getcwd())} && {command}"))


def launch_arguments(run_dir: Path) -> list[str]:
    """Return the arguments of the stored command, if there is one and it was run in the current directory."""
    directory, command = _stored_command(run_dir)
    with contextlib.suppress(OSError):  # the current directory was deleted
        return command[1:] if directory == os.getcwd() else []
    return []


def resume_advice(run_dir: Path, command: Sequence[str] = ()) -> str:
    """Tell the user how to resume a run with ``command``, or else with the stored one. Without either, return ""."""
    directory, stored = _stored_command(run_dir)
    if not (words := command or stored):
        return ""
    shown = masked_command(words)
    advice = f"To resume the run: {shown if command else f'cd {shlex.quote(directory)} && {shown}'}"
    if stored and shown != shlex.join(words):
        advice += f"\nSet the variables that stand for its secrets, or use the command in {run_dir / NAME}"
    return advice


def _stored_command(run_dir: Path) -> tuple[str, list[str]]:
    """Return the working directory and the words of the stored command. Both are empty if it cannot be read."""
    with contextlib.suppress(OSError, ValueError):
        match shlex.split(os.fsdecode((run_dir / NAME).read_bytes())):
            case ["cd", directory, "&&", *command]:
                return directory, command
    return "", []


class RunCommands:
    """Formats commands for a run, which work when they are pasted into a shell.

    Args:
        run_dir: The run directory.
        address: The address on which the syncer has listened.
        arguments: The arguments of the ``hf-diloco launch`` or ``hf-diloco syncer`` command that resumes the run.
            By default, the commands start a syncer with the run's stored settings.
    """

    def __init__(self, run_dir: Path, address: str, arguments: Sequence[str] = ()) -> None:
        self.run_dir = run_dir
        if not arguments or arguments[0] not in ("launch", "syncer"):
            arguments = ["syncer", "--listen", address, "--run-dir", str(run_dir)]
        self._name = arguments[0]
        self.starts_learners = self._name == "launch"
        self._options = _with_value(arguments[1:], _ROLLBACK_OPTIONS, None)
        if len(self._options) < len(arguments[1:]):
            self._options = [word for word in _with_value(self._options, ("--weights",), None) if word != "--skip-data"]
        if not self.starts_learners:
            self._options = [word for word in self._options if word != "--extend"]

    def extend(self, total_steps: int | None = None) -> str:
        """Return the command that continues the finished run, to its own length or to ``total_steps``."""
        added = [] if self.starts_learners else ["--extend"]
        options = self._options
        if total_steps is not None:
            options = _with_value(options, _LENGTH_OPTIONS, str(total_steps))
            if "--total-steps" not in options:
                added += ["--total-steps", str(total_steps)]
        return masked_command(["hf-diloco", self._name, *added, *options])

    def roll_back(self, step: int, *, is_repeated: bool = False) -> str:
        """Return the command that continues from a checkpoint, even if the last rollback went to the same one."""
        command = masked_command(["hf-diloco", self._name, "--rollback-to", str(step), *self._options])
        reset = shlex.join(["hf-diloco", "reset", "last-rollback", str(self.run_dir)])
        return f"{reset} && {command}" if is_repeated else command

    def readmit(self, learner_id: int) -> str:
        """Return the command that lets an evicted learner join again."""
        return shlex.join(["hf-diloco", "evict", str(self.run_dir), str(learner_id), "--undo"])

    def instruction(self, command: str) -> str:
        """Return the words that tell the user to continue the run with one of these commands."""
        return f"run `{command}`" if self.starts_learners else f"run `{command}`, and start the learners again"


def _with_value(arguments: Sequence[str], names: Sequence[str], value: str | None) -> list[str]:
    """Replace the value of the named options, or remove them if ``value`` is ``None``."""
    changed = []
    remaining = iter(arguments)
    for word in remaining:
        name, equals, _ = word.partition("=")
        if name not in names:
            changed.append(word)
            continue
        if not equals:
            next(remaining, None)
        if value is not None:
            changed += [name, value]
    return changed
