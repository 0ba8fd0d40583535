"""Finds the run directories and secrets in a folder that is copied to other machines, by Ray or as a job."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from hf_diloco.errors import ConfigError
from hf_diloco.launcher.instructions import TOKEN_COPY
from hf_diloco.links.port.token import is_secret_file

_NEVER_UPLOADED = (".git", ".venv", TOKEN_COPY)
# Where other tools keep credentials, in the syntax of .gitignore. The working directory may be a home directory.
_CREDENTIALS = (
    ".env", ".env.*", "*.env", ".envrc", ".netrc", "_netrc", ".git-credentials", ".pypirc", ".npmrc", ".pgpass",
    ".s3cfg", ".boto", ".ssh", ".gnupg", ".aws", ".azure", ".kube", ".docker", ".kaggle", "kaggle.json", ".modal.toml",
    ".databrickscfg", ".comet.config", "rclone.conf", "secrets.toml", ".*_history", "**/.config/gcloud",
    "**/.config/gh", "**/huggingface/token", "**/huggingface/stored_tokens",
)  # fmt: skip
_MAX_KEY_BYTES = 8192
# A Hub token that is alone in its file, or a key for SSH, TLS or a cloud's service account.
_KEY = re.compile(rb"\A\s*hf_[A-Za-z0-9]{20,}\s*\Z|-----BEGIN [A-Z ]*PRIVATE KEY-----(\s|\\n)+[\w+/]{4}")


def private_patterns(root: Path, run_dir: Path) -> list[str]:
    """Return the run directories, keys and files of credentials below `root`, in the syntax of .gitignore.

    Raises:
        ConfigError: `root` is the run directory.
    """
    if run_dir.resolve() == root:
        raise ConfigError("--run-dir is the working directory, which is uploaded to all nodes. Use a subdirectory.")
    private = sorted(str(path.relative_to(root)) for path in _private_paths(root, {root / "runs", run_dir.resolve()}))
    patterns = ["/" + re.sub(r"([][*?\\ ])", r"\\\1", path) for path in private]
    return [*_NEVER_UPLOADED, *_CREDENTIALS, *patterns]


def _private_paths(directory: Path, run_dirs: set[Path], parents: frozenset[Path] = frozenset()) -> Iterator[Path]:
    """Recursively yield the run directories and secret files to exclude. Follows symbolic links, as Ray does."""
    parents |= {directory.resolve()}
    try:
        entries = [path for path in directory.iterdir() if path.name not in _NEVER_UPLOADED]
    except OSError:  # Ray cannot read it either
        return
    for path in entries:
        if not os.path.isdir(path):
            if is_secret_file(path) or _is_key(path):
                yield path
        elif path in run_dirs or path.resolve() in run_dirs | parents or os.path.exists(path / "tape.jsonl"):
            yield path
        else:
            yield from _private_paths(path, run_dirs, parents)


def _is_key(path: Path) -> bool:
    try:
        return path.is_file() and path.stat().st_size <= _MAX_KEY_BYTES and bool(_KEY.search(path.read_bytes()))
    except OSError:  # Ray cannot read it either
        return False
