"""Formats the user's own commands for the terminal and for logs, without the secrets in their arguments."""

import itertools
import re
import shlex
from collections.abc import Sequence

# The last word of a name, as in --hub_token, WANDB_API_KEY or db.password. Some scripts take a key as --use_wandb.
_SECRET_WORDS = (
    "token", "key", "apikey", "secret", "password", "passwd", "passphrase", "pass", "pwd", "pat", "auth",
    "authorization", "credential", "credentials", "dsn", "webhook", "wandb",
)  # fmt: skip
# After one of these words, a token belongs to a vocabulary, and a key to a dataset.
_HARMLESS_WORDS = (
    "bos", "eos", "pad", "unk", "sep", "cls", "mask", "stop", "image", "placeholder", "initializer", "text", "input",
    "output", "label", "prompt", "chosen", "rejected",
)  # fmt: skip
_SWITCH_VALUES = ("", "0", "1", "true", "false", "none")
_SECRET_VALUE = re.compile(
    r"\b(hf_|gh[opsu]_|xox[abp]-)[A-Za-z0-9]{20}"  # the Hub, GitHub and Slack
    r"|\b(sk-|github_pat_|glpat-|wandb_v1_)[\w-]{20}"
    r"|\bA[KS]IA[A-Z0-9]{16}\b"  # AWS
    r"|://[^/\s:]*:[^/\s]*@|https?://[^/\s]+@"  # a URL with a password or a token
    r"|[?&](sig|(X-Amz-|X-Goog-)?Signature)="  # a signed URL
    r"|PRIVATE KEY-----"
)
_ASSIGNMENT = re.compile(r"([\w.+-]+=)+")  # as in --hub_token=, --env=HF_TOKEN= or +hub.token=
_NAME_WITHIN_VALUE = re.compile(r"""(?<![\w.-])(--[\w.-]+(?=\s)|[\w.-]+(?=["']?\s*[=:]))""")  # in JSON or `sh -c`


def masked_command(words: Sequence[str]) -> str:
    """Join a command for a shell, with a variable in place of each secret, as in ``--hub_token "${HUB_TOKEN:?}"``.

    The result can be pasted where those variables are set. Elsewhere, the shell names the missing one and runs nothing.
    """
    return " ".join(_masked(word, previous) for previous, word in itertools.pairwise(["", *words]))


def is_secret_value(text: str) -> bool:
    """Return whether text holds a credential that can be recognized without its name."""
    return _SECRET_VALUE.search(text) is not None


def _masked(word: str, previous: str) -> str:
    follows_option = previous.startswith("-") and "=" not in previous and not word.startswith("--")
    if follows_option and _is_secret(previous, word):
        return _variable(previous)
    assignment = _ASSIGNMENT.match(word)
    names = assignment[0].split("=")[:-1] if assignment else []
    for index, name in enumerate(names, 1):
        prefix = "=".join(names[:index]) + "="
        if _is_secret(name, word.removeprefix(prefix)):
            return prefix + _variable(name)
    value = word.removeprefix(assignment[0]) if assignment else word
    if not is_secret_value(value) and not any(map(_is_secret_name, _NAME_WITHIN_VALUE.findall(value))):
        return shlex.quote(word)
    if assignment:
        return assignment[0] + _variable(names[-1])
    return _variable(previous if follows_option else "")


def _is_secret(name: str, value: str) -> bool:
    return _is_secret_name(name) and value.lower() not in _SWITCH_VALUES


def _is_secret_name(name: str) -> bool:
    words = [word.lower() for word in re.findall("[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)]
    before, last = ["", "", *words][-2:]
    if last.endswith(("password", "secret")):  # as in PGPASSWORD
        return True
    return last in _SECRET_WORDS and before not in _HARMLESS_WORDS


def _variable(name: str) -> str:
    variable = re.sub("[^A-Z0-9]+", "_", name.upper()).strip("_").lstrip("0123456789")
    return f'"${{{variable or "SECRET"}:?}}"'
