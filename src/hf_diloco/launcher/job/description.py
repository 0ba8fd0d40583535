"""The command of a job, and the packages of the machine on which it was packed."""

import importlib.metadata
import os
import re

import msgspec

from hf_diloco.core.masking import Word
from hf_diloco.errors import ConfigError

NAME = ".hf-diloco-job.json"
_LIBRARIES = ("torch", "transformers", "accelerate", "datasets")


class Description(msgspec.Struct, frozen=True):
    """The content of the file `NAME`.

    Attributes:
        command: The training command, with variables in place of its secrets.
        packages: The versions of the main libraries, and of the packages that were installed by name.
    """

    command: list[Word]
    packages: dict[str, str]

    def __str__(self) -> str:
        return " ".join(map(str, self.command))

    @property
    def variables(self) -> list[str]:
        """The environment variables that each machine has to set."""
        return sorted({word.variable for word in self.command if word.variable})

    def words(self) -> list[str]:
        """Return the command with this machine's secrets. Raise `ConfigError` if one is missing."""
        if missing := [name for name in self.variables if not os.environ.get(name)]:
            raise ConfigError(f"The job's secrets do not travel with it. Set {', '.join(missing)} for this command.")
        return [word.text + (os.environ[word.variable] if word.variable else "") for word in self.command]

    def package_warnings(self) -> list[str]:
        """Name the packages that this machine lacks, or has in another version."""
        own = installed_packages()
        missing = [f"{name}=={version}" for name, version in self.packages.items() if name not in own]
        different = [
            f"{name} {own[name]} instead of {version}"
            for name, version in self.packages.items()
            if own.get(name, version) != version
        ]
        found = {"lacks packages that the syncer's host has": missing, "has other versions than that host": different}
        return [f"This machine {problem}: {', '.join(names)}" for problem, names in found.items() if names]


def installed_packages(*, only_requested: bool = False) -> dict[str, str]:
    """Return the versions by name, without suffixes such as ``+cpu``. ``only_requested`` omits mere dependencies."""
    found: dict[str, str] = {}
    for package in importlib.metadata.distributions():
        if package.read_text("METADATA") is None:  # an uninstallation has left it behind
            continue
        name = re.sub(r"[-_.]+", "-", package.name).lower()
        if not only_requested or name in _LIBRARIES or package.read_text("REQUESTED") is not None:
            found.setdefault(name, package.version.partition("+")[0])
    return dict(sorted(found.items()))
