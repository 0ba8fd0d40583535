"""Removes the secrets from the user's own commands and logs, before they are shown or leave the machine."""

import itertools
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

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
_NAMED_VALUE = re.compile(r"""(?<![\w.-])([\w.-]++)["']?\s*[=:]\s*|(?<![\w.-])(--[\w.-]++)["']?,?\s+(?!--)""")
_VALUE = re.compile(r"""(?:Bearer |Basic )?(?:"[^"\n]*"|'[^'\n]*'|[^\s,]+)""")
_KEY_LINE = re.compile(r"(?m)^\s*[A-Za-z0-9+/]{60,}=*$")  # of a PEM file
# In source code, these tell a key and a password from a name or an expression.
_KEY_LITERAL = re.compile(r"""["']?(?=[A-Za-z+/]*\d)[A-Za-z0-9+/=]{20,}["')]*""")
_PASSWORD_LITERAL = re.compile(r"""["'][^\s{$<]{6,}["']|(?=\D*\d)[^\s{$<(.\[]{6,}""")
_MIN_SECRET_LENGTH = 6  # Replacing a shorter value everywhere would garble a text.
_MASK = "***"


class Word(NamedTuple):
    """A word of a command: ``text``, followed by the value of the environment variable that stands for a secret."""

    text: str
    variable: str = ""

    def __str__(self) -> str:
        if not self.variable:
            return shlex.quote(self.text)
        return f'{self.text and shlex.quote(self.text)}"${{{self.variable}:?}}"'


def masked_command(words: Sequence[str]) -> str:
    """Join a command for a shell, with a variable in place of each secret, as in ``--hub_token "${HUB_TOKEN:?}"``.

    The result can be pasted where those variables are set. Elsewhere, the shell names the missing one and runs nothing.
    """
    return " ".join(map(str, without_secrets(words)))


def without_secrets(words: Sequence[str]) -> list[Word]:
    """Return a command with a variable in place of each secret."""
    return [_masked(word, previous) for previous, word in itertools.pairwise(["", *words])]


def known_secrets(words: Sequence[str], environment: Mapping[str, str]) -> set[str]:
    """Return the values of the secrets in a command and in its environment."""
    pairs = zip(words, without_secrets(words), strict=True)
    found = {word.removeprefix(masked.text) for word, masked in pairs if masked.variable}
    found |= {value for name, value in environment.items() if _is_secret(name, value) and not value.startswith("/")}
    return {value for value in found if len(value) >= _MIN_SECRET_LENGTH}


def masked_text(text: str, secrets: Collection[str] = ()) -> str:
    """Replace the given secrets, those that have a known form, and the values of names such as ``api_key``."""
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, _MASK)
    text = re.sub(r"\S+", lambda word: _MASK if is_secret_value(word[0]) else word[0], _KEY_LINE.sub(_MASK, text))
    for name in reversed(list(_NAMED_VALUE.finditer(text))):
        value = _VALUE.match(text, name.end())
        if value and _is_secret(name[1] or name[2], value[0]):
            text = text[: value.start()] + _MASK + text[value.end() :]
    return text


def holds_credential(line: str) -> bool:
    """Return whether a line of code or settings has the value of a credential, as opposed to a reference to one."""
    if any(is_secret_value(word) and not re.search("[{$<]", word) for word in line.split()):
        return True
    for found in _NAMED_VALUE.finditer(line):
        name, value = found[1] or found[2], _VALUE.match(line, found.end())
        literal = _PASSWORD_LITERAL if name.lower().endswith(("password", "secret")) else _KEY_LITERAL
        if value and _is_secret_name(name) and literal.fullmatch(value[0]):
            return True
    return False


def is_secret_value(text: str) -> bool:
    """Return whether text holds a credential that can be recognized without its name."""
    return _SECRET_VALUE.search(text) is not None


def _masked(word: str, previous: str) -> Word:
    follows_option = previous.startswith("-") and "=" not in previous and not word.startswith("--")
    if follows_option and _is_secret(previous, word):
        return Word("", _variable(previous))
    assignment = _ASSIGNMENT.match(word)
    names = assignment[0].split("=")[:-1] if assignment else []
    for index, name in enumerate(names, 1):
        prefix = "=".join(names[:index]) + "="
        if _is_secret(name, word.removeprefix(prefix)):
            return Word(prefix, _variable(name))
    value = word.removeprefix(assignment[0]) if assignment else word
    if not is_secret_value(value) and not any(map(_is_secret_name, _NAME_WITHIN_VALUE.findall(value))):
        return Word(word)
    if assignment:
        return Word(assignment[0], _variable(names[-1]))
    return Word("", _variable(previous if follows_option else ""))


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
    return variable or "SECRET"
