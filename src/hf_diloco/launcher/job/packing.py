"""Stores a training command and the working directory as the job of a run."""

import io
import os
import tarfile
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import msgspec
from pathspec import GitIgnoreSpec
from rich.filesize import decimal

from hf_diloco.core.masking import holds_credential, known_secrets, without_secrets
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.launcher.job.description import NAME, Description, installed_packages
from hf_diloco.launcher.private_files import private_patterns
from hf_diloco.links.port.token import read_token
from hf_diloco.processes.target import Target
from hf_diloco.storage.files import flush
from hf_diloco.storage.run_directory import RunDirectory

MAX_BYTES = 100 * 10**6
_IGNORE_FILES = (".gitignore", ".rayignore")
_GENERATED = ("venv", "__pycache__", NAME)
# Only these are searched for anything that looks like a credential, because a dataset may quote one.
_SOURCE_SUFFIXES = (".py", ".ipynb", ".sh", ".yaml", ".yml", ".toml", ".json", ".ini", ".cfg", ".conf")
_MAX_SOURCE_BYTES = 1 << 18
_MIN_SECRET_LENGTH = 16  # Data may contain a shorter one by chance.
_NUM_NAMED = 5

_Rules = Sequence[tuple[Path, GitIgnoreSpec]]  # patterns, with the directory to which they apply


def pack_job(directory: RunDirectory, words: Sequence[str]) -> str:
    """Replace the job of a run with a command and the current directory. Return a summary for the user.

    Raises:
        ConfigError: The script is not among the files, they are too large, or one of them contains a secret.
        DiLoCoError: A file cannot be read or written. The run keeps its earlier job after any error.
    """
    root, target = Path.cwd(), Target.parse(words)
    excluded = GitIgnoreSpec.from_lines([*private_patterns(root, directory.path), *_GENERATED])
    left_out: list[str] = []
    temporary = directory.job.with_suffix(".tmp")
    try:
        found = _walk(root, root, [(root, excluded)], left_out)
        sizes = {str(path.relative_to(root)): path.stat().st_size for path in found}
        _check_size(sizes)
        description = _describe(_portable(target, sizes))
        secrets = {*known_secrets(words, os.environ), read_token(directory.read_or_make_token()).secret}
        with tarfile.open(temporary, "w:gz", compresslevel=1) as archive:
            _add(archive, NAME, msgspec.json.encode(description))
            for name in sizes:
                content = Path(name).read_bytes()
                _check_no_secret(name, content, secrets)
                _add(archive, name, content, is_executable=bool(Path(name).stat().st_mode & 0o100))
        flush(temporary)
        temporary.replace(directory.job)
    except OSError as error:
        raise DiLoCoError(f"The job cannot be stored: {error}") from error
    finally:
        temporary.unlink(missing_ok=True)
    lines = [f"The job is `{description}`, with {len(sizes):,} files of {root} ({decimal(sum(sizes.values()))})."]
    if left_out:
        names = sorted(left_out, key=lambda name: name.count("/"))
        lines.append(f"Left out: {', '.join(names[: 2 * _NUM_NAMED])}{', ...' * (len(names) > 2 * _NUM_NAMED)}")
    if description.variables:
        lines.append(f"Its secrets stay here. Set {', '.join(description.variables)} on each machine.")
    return "\n".join(lines)


def _walk(root: Path, directory: Path, rules: _Rules, left_out: list[str]) -> Iterator[Path]:
    """Yield the files to pack, and add the others to ``left_out``. A link stands for its target, as with Ray."""
    for ignore_file in filter(Path.is_file, (directory / name for name in _IGNORE_FILES)):
        lines = ignore_file.read_text(encoding="utf-8", errors="replace").splitlines()
        rules = [*rules, (directory, GitIgnoreSpec.from_lines(lines))]
    for path in sorted(directory.iterdir()):
        suffix = "/" if path.is_dir() else ""
        is_ignored = any(spec.match_file(f"{path.relative_to(base)}{suffix}") for base, spec in rules)
        leads_to_private = path.is_symlink() and rules[0][1].match_file(os.path.relpath(path.resolve(), root))
        if is_ignored or leads_to_private or not (path.is_dir() or path.is_file()):
            left_out.append(str(path.relative_to(root)))
        elif path.is_dir():
            yield from _walk(root, path, rules, left_out)
        else:
            yield path


def _check_size(sizes: dict[str, int]) -> None:
    if (total := sum(sizes.values())) > MAX_BYTES:
        largest = sorted(sizes, key=sizes.__getitem__, reverse=True)[:_NUM_NAMED]
        raise ConfigError(
            f"The files of {Path.cwd()} take {decimal(total)}, but a job may have {decimal(MAX_BYTES)}. The largest "
            f"are {', '.join(f'{name} ({decimal(sizes[name])})' for name in largest)}. List what the script does not "
            "need in .gitignore, and load large data from the Hub or from a path that every machine has."
        )


def _portable(target: Target, names: Collection[str]) -> list[str]:
    """Return the command with the path that its script has on other machines."""
    if target.kind == "module" or not os.path.exists(target.name):
        return target.words
    script = os.path.relpath(target.name)
    if script in names or os.path.normpath(f"{script}/__main__.py") in names:
        return [f"./{script}" if script.startswith("-") else script, *target.arguments]
    if target.kind == "script":
        raise ConfigError(
            f"{target.name} is not among the job's files. Start the syncer in a folder that contains it, and check "
            "that .gitignore does not list it."
        )
    return target.words  # an installed program


def _describe(words: Sequence[str]) -> Description:
    command = without_secrets(words)
    values: dict[str, str] = {}
    for word, masked in zip(words, command, strict=True):
        value = word.removeprefix(masked.text)
        if masked.variable and values.setdefault(masked.variable, value) != value:
            raise ConfigError(
                f"Two secret arguments would both come from the variable {masked.variable} on each machine. Pass each "
                "with an option of its own, or let the script read them from its environment."
            )
    return Description(command, installed_packages(only_requested=True))


def _check_no_secret(name: str, content: bytes, secrets: Collection[str]) -> None:
    known = [os.fsencode(secret) for secret in secrets if len(secret) >= _MIN_SECRET_LENGTH]
    numbers = [content.count(b"\n", 0, content.index(secret)) + 1 for secret in known if secret in content]
    if name.endswith(_SOURCE_SUFFIXES) and len(content) <= _MAX_SOURCE_BYTES:
        lines = content.decode(errors="replace").split("\n")
        numbers += [number for number, line in enumerate(lines, 1) if holds_credential(line)]
    if numbers:
        raise ConfigError(
            f"Line {min(numbers)} of {name} contains a secret, which every machine would receive. Read it from an "
            "environment variable instead, or list the file in .gitignore."
        )


def _add(archive: tarfile.TarFile, name: str, content: bytes, *, is_executable: bool = False) -> None:
    member = tarfile.TarInfo(name)
    member.size, member.mode = len(content), 0o755 if is_executable else 0o644
    archive.addfile(member, io.BytesIO(content))
