"""Learner settings. The settings of the run are defined in ``core.settings`` and re-exported here."""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import math
import os
import pkgutil
import re
import shlex
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Any, NoReturn

from hf_diloco.core.scalars import plain
from hf_diloco.core.setting_names import advise_on_name
from hf_diloco.core.settings import annotations_of, require, require_types
from hf_diloco.errors import ConfigError, Setting
from hf_diloco.limits import MAX_CONFIG_BYTES, check_limits, read_text
from hf_diloco.systems import permission_bits

TRANSPORTS = ("auto", "rpc", "direct")
TRANSPORT_VARIABLE = "HF_DILOCO_TRANSPORT"
_BYTE_ORDER_MARK = "\ufeff"
_AUTH_TOKEN = re.compile(r"[0-9a-f]{64}(\.[0-9a-f]{64})?")
_HUB_TOKEN = re.compile(r"hf_[A-Za-z0-9]{20,}")
_COPY_TOKEN = (
    "Copy the file `token` from the syncer's run directory to this machine and set HF_DILOCO_TOKEN_FILE to its path."
)


@dataclass(frozen=True)
class _NotGiven:
    """Wraps the default value of an omitted argument, so that an environment variable can override it."""

    default: Any

    def __repr__(self) -> str:
        return repr(self.default)


def _setting(default: Any, help: str, *, repr: bool = True) -> Any:
    return field(default=_NotGiven(default), repr=repr, metadata={"help": help})


def _explain_wrong_arguments[Class: type[Any]](cls: Class) -> Class:
    """Add advice to the errors that the plugin's generated constructor raises for unknown arguments."""
    generated = cls.__init__
    names = [one.name for one in fields(cls)]

    @functools.wraps(generated)
    def init(self: Any, *positional: Any, **settings: Any) -> None:
        if positional:
            raise TypeError(
                "DiLoCoPlugin takes only keyword arguments: "
                "DiLoCoPlugin(syncer='HOST:PORT', token_file='token').attach(accelerator)."
            )
        for name in settings:
            if name not in names:
                raise TypeError(f"A learner has no setting {name!r}. {advise_on_name(name, names)}")
        generated(self, **settings)

    cls.__init__ = init
    return cls


def _from_integrations(name: str) -> Any:
    """Resolve a name on use. The command line loads this module without torch, and the integrations build on it."""
    return pkgutil.resolve_name(f"hf_diloco.integrations.{name}")


class _PrivateState:
    """Keeps the plugin's private state out of ``vars(plugin)``, which scripts pass to the constructor."""

    __slots__ = ("_variables",)
    _variables: dict[str, str | None]

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_variables": self._variables}

    def __setstate__(self, state: dict[str, Any]) -> None:
        # By default, pickle would write the variables into `vars(self)`, where the slot hides them.
        vars(self).update(state)
        self._variables = vars(self).pop("_variables", {})


@_explain_wrong_arguments
@dataclass(kw_only=True)
class DiLoCoPlugin(_PrivateState):
    """Connection settings and identity of one learner.

    An omitted argument is read from the environment variable ``HF_DILOCO_<ARGUMENT>``. An explicit argument takes
    precedence, including ``syncer=None``. Without a syncer address, the script trains as it would without hf-diloco.

    A learner needs only the address and the auth token. Without a ``learner_id``, the syncer assigns one when the
    plugin is first used. The learner keeps it in ``runs/joined-<run id>``, and finds it again if it restarts in the
    same working directory.

    Raises:
        ConfigError: A value is invalid.

    Example:
        >>> plugin = DiLoCoPlugin(syncer="10.0.0.5:29600", token_file="run/token")
    """

    syncer: str | None = _setting(None, "Address of the syncer, host:port.")
    learner_id: int | None = _setting(
        None, "Id of this learner, unique in the run. By default, the syncer assigns one."
    )
    token_file: str | None = _setting(None, "Path to a copy of the run's auth token file, RUN_DIR/token.")
    token: str | None = _setting(None, "The auth token as a string. Prefer token_file.", repr=False)
    num_shards: int | None = _setting(None, "Number of shards for shard_dataset. Not needed otherwise.")
    join_timeout_seconds: float = _setting(60.0, "How long to retry the first connection to the syncer.")
    lost_timeout_seconds: float = _setting(600.0, "How long a finished learner waits for an unreachable syncer.")
    drain_seconds: float = _setting(
        10.0,
        "How long a learner that leaves early waits for its updates to be merged. After SIGTERM, it then saves a "
        "checkpoint, and keeps sending for as long as shutdown_seconds allows.",
    )
    shutdown_seconds: float | None = _setting(
        None, "Time from SIGTERM to SIGKILL. launch, join and guard set it. Default: three times drain_seconds."
    )
    hang_timeout_seconds: float = _setting(
        600.0,
        "How long a learner may show no progress before launch, join or guard logs its stacks and kills it; 0 for no "
        "limit. Evaluating, compiling and saving count as progress.",
    )
    transport: str = _setting("auto", "How messages travel: rpc, direct, or auto, which uses RPC if both ends have it.")
    epochs: float | None = _setting(None, "Length of the run in epochs. Overrides the length that the script sets.")
    num_epochs: float | None = _setting(None, "Number of epochs that an Accelerate loop trains.")
    total_steps: int | None = _setting(None, "Number of optimizer steps that an Accelerate loop trains.")
    divide_batch: str = _setting(
        "auto",
        "Whether the learner may train a part of its device batch: on, off, or auto, which keeps the batch of a loss "
        "that compares examples.",
    )
    warmup_keeps: str = _setting(
        "share",
        "What the warm-up and final decay of an Accelerate loop keep when learners share epochs or tokens: share (of "
        "the run) or steps (their number).",
    )

    def __post_init__(self) -> None:
        # These are the variables of the omitted arguments, with the values that they had.
        self._variables = {}
        for name, annotation in annotations_of(self).items():
            value = getattr(self, name)
            variable = f"HF_DILOCO_{name.upper()}"
            if isinstance(value, _NotGiven):
                text = self._variables[variable] = os.environ.get(variable)
                setattr(self, name, _parse(variable, text, annotation) if text else value.default)
            else:
                setattr(self, name, plain(value))
        self.token_file = os.fspath(self.token_file) if isinstance(self.token_file, os.PathLike) else self.token_file
        require_types(self)
        check_limits(vars(self))
        for name in ("join_timeout_seconds", "lost_timeout_seconds", "drain_seconds", "hang_timeout_seconds"):
            require(self, name, getattr(self, name) >= 0, "at least 0")
        for name in ("epochs", "num_epochs", "total_steps", "shutdown_seconds"):
            value = getattr(self, name)
            require(self, name, value is None or 0 < value < math.inf, "a finite number above 0")
        require(self, "divide_batch", self.divide_batch in ("auto", "on", "off"), "auto, on or off")
        require(self, "warmup_keeps", self.warmup_keeps in ("share", "steps"), "share or steps")
        if self.num_epochs and self.total_steps:
            epochs, steps = Setting("num_epochs", self.num_epochs), Setting("total_steps", self.total_steps)
            raise ConfigError("Both ", epochs, " and ", steps, " are set. Use one.")
        self.transport = choose_transport(self.transport)
        if not self.syncer:
            return
        self.syncer = self.syncer.strip()
        split_address(self.syncer)
        if self.learner_id is None:
            _from_integrations("shared.setup.unattached:watch").start()
        require(self, "learner_id", self.learner_id is None or self.learner_id >= 0, "at least 0")
        require(self, "num_shards", self.num_shards is None or self.num_shards >= 1, "at least 1")

    def attach(
        self,
        accelerator: Any,
        *,
        distribute_data: bool | None = None,
        processing_class: Any = None,
        evaluate: Callable[[], float] | None = None,
    ) -> None:
        """Enable DiLoCo in an Accelerate training loop, like ``hf-diloco launch``. Does nothing if no syncer is set.

        Call it after creating the ``Accelerator`` and before ``load_state`` or the training loop. The learner joins the
        run when the loop fetches its first batch. After the last epoch, the model contains the global parameters.

        Args:
            accelerator: The script's ``Accelerator``.
            distribute_data: Whether the syncer distributes the training data. If False, each learner reads all of its
                own dataset. Defaults to ``HF_DILOCO_DISTRIBUTE_DATA``, or True.
            processing_class: The tokenizer or processor to save with the global model, if the script has several.
            evaluate: A function that returns the model's evaluation loss. Used with ``--eval-every``.

        Raises:
            TypeError: ``accelerator`` is not an ``Accelerator``.
            ConfigError: The auth token is missing or unreadable.
            JoinError: The learner has no id yet, and the syncer is unreachable or rejects the auth token.

        Example:
            >>> DiLoCoPlugin(num_epochs=3).attach(accelerator)
        """
        _from_integrations("shared.setup.variables:check_variables")(self)
        if self.syncer:
            attach = _from_integrations("loop.attached:attach")
            attach(
                accelerator, self, distribute_data=distribute_data, processing_class=processing_class, evaluate=evaluate
            )

    def _resolve_learner_id(self) -> int:
        """Return the id of a learner that has a syncer, and request it if necessary."""
        if self.learner_id is None:
            _from_integrations("shared.setup.learner_id:assign_learner_id")(self)
        assert self.learner_id is not None
        return self.learner_id

    def on_init_end(self, *_: Any, **__: Any) -> NoReturn:
        """Raise ``TypeError``. Trainer calls this if it receives the plugin in place of a callback."""
        raise TypeError("DiLoCoPlugin is not a Trainer callback. Pass callbacks=[DiLoCoCallback(plugin)].")

    def __str__(self) -> str:
        # Accelerate quotes this text when it rejects the plugin as one of its kwargs_handlers.
        return f"{self!r} (to use it with an Accelerator, call plugin.attach(accelerator))"

    def read_token(self) -> str:
        """Return the run's auth token, from ``token`` or ``token_file``.

        Raises:
            ConfigError: Neither is set, or the file is empty, unreadable or accessible to other users.
        """
        if self.token:
            return _checked_token(self.token.removeprefix(_BYTE_ORDER_MARK).strip())
        if not self.token_file:
            raise ConfigError(f"a syncer is set but no token. {_COPY_TOKEN}")
        token = _read_token_file(os.path.expanduser(self.token_file))
        if not token:
            raise ConfigError(
                Setting("token_file", self.token_file), " is empty. Copy it from the syncer's run directory again."
            )
        return token

    @property
    def address(self) -> tuple[str, int]:
        """Host and port of the syncer."""
        assert self.syncer
        return split_address(self.syncer)


def _checked_token(text: str) -> str:
    """Return the value of the setting ``token``, or raise ``ConfigError`` if it is something else."""
    if _HUB_TOKEN.fullmatch(text):
        raise ConfigError(f"HF_DILOCO_TOKEN (token) is a token of the Hugging Face Hub. Remove it. {_COPY_TOKEN}")
    if os.path.isfile(os.path.expanduser(text)):
        raise ConfigError(
            "HF_DILOCO_TOKEN (token) is the path of a file. Remove it, and set HF_DILOCO_TOKEN_FILE (token_file)."
        )
    return text


def _read_token_file(path: str) -> str:
    if os.path.isdir(path):
        raise ConfigError(f"The token file {path} cannot be read, because it is a directory. {_COPY_TOKEN}")
    if not os.path.exists(path):
        if _AUTH_TOKEN.fullmatch(path.strip()):
            raise ConfigError(
                "HF_DILOCO_TOKEN_FILE (token_file) must be a path. Put a token itself in HF_DILOCO_TOKEN."
            )
        raise ConfigError(
            f"The token file {os.path.abspath(path)} cannot be read, because it is missing. {_COPY_TOKEN}"
        )
    return read_secret_file(path)


def choose_transport(given: str | None = None) -> str:
    """Return the transport to use (default: `HF_DILOCO_TRANSPORT`, then "auto"). Raises `ConfigError` if invalid."""
    transport = given or os.environ.get(TRANSPORT_VARIABLE) or "auto"
    if transport not in TRANSPORTS:
        raise ConfigError(
            Setting("transport", transport),
            f" is unknown. Set --transport or {TRANSPORT_VARIABLE} to auto, rpc or direct.",
        )
    return transport


def split_address(address: str, *, name: str = "syncer", any_port: bool = False) -> tuple[str, int]:
    """Split ``host:port`` or ``[IPv6 address]:port`` into host and port.

    Args:
        address: The text to parse.
        name: The setting or flag to name in the error message.
        any_port: Also accept port 0, which lets the system choose a port to listen on.

    Raises:
        ConfigError: The host or the port is missing or malformed.
    """
    text = address.strip()
    host, _, digits = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    port = int(digits) if digits.isdecimal() and len(digits) <= 5 else -1
    lacks_port = _is_ipv6(text) and 0 < port < 1024  # fd00::1:2 is a host, whereas ::1:8080 has a port
    if lacks_port or not _is_host(host) or not (0 if any_port else 1) <= port < 65536:
        hint = " Leave out the scheme. A host that only accepts HTTP needs a tunnel." if "://" in text else ""
        raise ConfigError(
            Setting(name, address),
            f" is not an address; give host:port, such as 10.0.0.5:29600 or [fd00::5]:29600.{hint}",
        )
    return host, port


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def _is_host(text: str) -> bool:
    try:
        name = text.encode("idna").decode()
    except UnicodeError:
        return False
    return _is_ipv6(text) or (bool(name) and all(letter.isalnum() or letter in ".-_" for letter in name))


def read_secret_file(path: str | os.PathLike[str], *, repair: bool = False) -> str:
    """Return the text of a file that only its owner may access.

    Any mode is accepted on a read-only mount, such as a Kubernetes or Docker secret, where it cannot be changed.

    Args:
        path: The file. A byte order mark, as Windows tools write it, is removed.
        repair: Remove group permissions instead of failing. Kubernetes adds them to every file of a volume that is
            mounted with ``fsGroup``.

    Raises:
        ConfigError: The file is unreadable or accessible to other users.
    """
    try:
        with open(path, "rb") as file:
            mode = permission_bits(file.fileno())
            if repair and mode & 0o070 and not mode & 0o007:
                with contextlib.suppress(OSError):  # reported below
                    os.fchmod(file.fileno(), mode & 0o700)
                mode = permission_bits(file.fileno())
            is_exposed = mode & 0o077 and not os.fstatvfs(file.fileno()).f_flag & os.ST_RDONLY
            if is_exposed:
                raise ConfigError(
                    f"{path} holds a secret but is accessible to other users (mode {mode:04o}). If its file system "
                    "ignores permissions, as a Windows drive under WSL does, first move it to another disk. "
                    f"Run: chmod 600 {shlex.quote(str(path))}"
                )
            return read_text(file.fileno(), MAX_CONFIG_BYTES).strip()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from error


def open_private(path: str, flags: int) -> int:
    """Create a file for a secret. This is an ``opener`` for :func:`open`.

    Raises:
        ConfigError: The file system cannot keep other users from reading the file, which is then removed.
    """
    descriptor = os.open(path, flags, 0o600)
    if permission_bits(descriptor) & 0o077:  # An inherited access list may override the mode of a new file.
        with contextlib.suppress(OSError):
            os.fchmod(descriptor, 0o600)
    if permission_bits(descriptor) & 0o077:
        os.close(descriptor)
        os.unlink(path)
        raise ConfigError(
            f"The file system of {os.path.dirname(os.path.abspath(path))} ignores permissions, so other users of that "
            "disk could read the run's credentials. Choose a directory on another disk. To keep a copy of a run on "
            "this one, pass --mirror, which stores no credentials."
        )
    return descriptor


def _parse(name: str, value: str, kind: str) -> Any:
    try:
        return int(value) if kind.startswith("int") else float(value) if kind.startswith("float") else value
    except ValueError:
        raise ConfigError(Setting(name, value), " is not a number.") from None
