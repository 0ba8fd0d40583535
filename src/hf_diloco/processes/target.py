"""The program that a learner runs: a script, a module or a command."""

import importlib.machinery
import importlib.metadata
import importlib.util
import os
import runpy
import shutil
import sys
import types
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from hf_diloco.errors import ConfigError
from hf_diloco.limits import check_size

RUNNER = "hf_diloco.integrations.runner"
NO_ATTACH = "--no-attach"
LEARNER_ID_PLACEHOLDER = "{learner_id}"  # in the arguments of a program
NUM_RANKS = "HF_DILOCO_NUM_RANKS"  # set if launchers that the program runs must not add ranks
# Without it, each process would order a set of strings differently, such as the labels in `list(set(labels))`.
HASH_SEED = {"PYTHONHASHSEED": "0"}
NOT_ATTACHABLE = 78  # exit code of a program that cannot become a learner (EX_CONFIG); a restart does not help
ATTACHED = "hf-diloco: attached DiLoCoCallback"  # start of the log line that reports an attached callback
LOOP_ATTACHED = "hf-diloco: attached to the Accelerate loop"

_EXPECTED = "Pass a Python script, `-m module`, or an installed command such as `trl sft`."


@dataclass(frozen=True)
class Target:
    """A training program and its arguments.

    Attributes:
        kind: The type of the program. All types except ``executable`` run in the current interpreter.
        name: The path of the script or executable, or the name of the module or console entry point.
        arguments: The command-line arguments of the program.
        attaches: Whether to automatically add `DiLoCoCallback` to the program's Trainer.
    """

    kind: Literal["script", "module", "entry_point", "executable"]
    name: str
    arguments: tuple[str, ...] = ()
    attaches: bool = True

    @classmethod
    def parse(cls, argv: Sequence[str]) -> Target:
        """Parse ``[--no-attach] (SCRIPT | -m MODULE | COMMAND) [ARGUMENT ...]`` without importing the program.

        Raises:
            ConfigError: The program does not exist.
        """
        rest = list(argv)
        attaches = True
        while rest and rest[0] in ("--", NO_ATTACH):
            attaches &= rest.pop(0) != NO_ATTACH
        if rest and rest[0].startswith("--module="):
            rest[:1] = rest[0].split("=", 1)
        if rest in ([], ["-m"], ["--module"]):
            raise ConfigError(f"No training program was given. {_EXPECTED}")
        name, *arguments = rest
        if name in ("-m", "--module"):
            _check_module(arguments[0])
            return cls("module", arguments[0], tuple(arguments[1:]), attaches)
        if os.path.isfile(name) and _is_executable(Path(name)):
            return cls("executable", os.path.abspath(name), tuple(arguments), attaches)
        if os.path.isfile(name) and not zipfile.is_zipfile(name):
            check_size(name)
        if os.path.isfile(name) or os.path.isfile(os.path.join(name, "__main__.py")):
            return cls("script", name, tuple(arguments), attaches)
        if importlib.metadata.entry_points(group="console_scripts", name=name):
            return cls("entry_point", name, tuple(arguments), attaches)
        if path := shutil.which(name):
            return cls("executable", path, tuple(arguments), attaches)
        raise ConfigError(f"The script or command {name!r} does not exist. {_EXPECTED}")

    @property
    def words(self) -> list[str]:
        """The arguments from which `parse` makes this program."""
        options = [] if self.attaches else [NO_ATTACH]
        return [*options, *(["-m"] if self.kind == "module" else []), self.name, *self.arguments]

    def set_import_path(self) -> None:
        """Set ``sys.path[0]`` as Python would when running this program directly."""
        if getattr(sys.flags, "safe_path", False):
            return
        if self.kind == "script":
            sys.path[0] = os.path.dirname(os.path.realpath(self.name))
        else:
            sys.path[0] = os.getcwd() if self.kind == "module" else os.path.dirname(sys.executable)

    def run(self) -> None:
        """Run the program in the current process, as if it had been started from the command line."""
        self.set_import_path()
        sys.argv = [self.name, *self.arguments]
        if self.kind == "executable":
            os.execv(self.name, sys.argv)
        elif self.kind == "entry_point":
            entry_point = importlib.metadata.entry_points(group="console_scripts")[self.name]
            sys.exit(entry_point.load()())
        elif self.kind == "module":
            runpy.run_module(self.name, run_name="__main__", alter_sys=True)
        elif os.path.isdir(self.name) or zipfile.is_zipfile(self.name) or self.name.endswith(".pyc"):
            runpy.run_path(self.name, run_name="__main__")
        else:
            # Unlike runpy, Python makes __file__ absolute and keeps the module for threads and exit handlers.
            main = sys.modules["__main__"] = types.ModuleType("__main__")
            main.__file__ = path = os.path.abspath(self.name)
            exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(main))


def _check_module(name: str) -> None:
    """Check that the module's top-level package exists. Submodules are skipped to avoid importing the package."""
    package = name.partition(".")[0]
    if not package or not (
        importlib.machinery.PathFinder.find_spec(package, [os.getcwd()])
        or package in sys.modules
        or importlib.util.find_spec(package)
    ):
        raise ConfigError(f"The module {name!r} does not exist. Install it, or run from the directory that holds it.")


def _is_executable(path: Path) -> bool:
    """Return whether the file is a program in a language other than Python."""
    if path.suffix == ".py":
        return False
    try:
        with path.open("rb") as file:
            first_line = file.readline(256)
    except OSError as error:
        raise ConfigError(f"The script {str(path)!r} cannot be read: {error.strerror}.") from error
    is_foreign = first_line.startswith((b"#!", b"\x7fELF")) and b"python" not in first_line
    if is_foreign and not os.access(path, os.X_OK):
        raise ConfigError(f"{str(path)!r} is neither a Python script nor executable. Make it executable with chmod +x.")
    return is_foreign
