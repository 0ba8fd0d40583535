"""The settings that the syncer and all learners of a run share."""

from __future__ import annotations

import dataclasses
import enum
import functools
import inspect
import math
import typing
from collections.abc import Iterable, Mapping
from dataclasses import InitVar, dataclass, field
from typing import Any, NamedTuple

import msgspec

from hf_diloco.core.factories import is_factory_name, with_named_factories
from hf_diloco.core.revisions import NEWEST_REVISION
from hf_diloco.core.scalars import plain
from hf_diloco.errors import ConfigError, Setting

# Block layout of each wire format in algorithm.codec: (values per block, bytes per block).
WIRE_FORMATS = {"fp32": (1, 4), "bf16": (1, 2), "int8": (128, 130), "int4": (128, 66), "int2": (128, 36)}


# A resumed run may change these settings.
MAY_CHANGE = (
    "min_quorum", "grace_fraction", "max_grace_seconds", "eval_every", "finish_wait_seconds", "link_timeout_seconds",
    "checkpoint_every_seconds", "keep_checkpoints", "save_every", "linger_seconds", "max_open_rounds",
    "max_quarantined", "max_skipped_fraction",
    "syncer_shards", "rollback_window_seconds", "mirror", "mirror_every_seconds",
    "sync_every", "wire_format", "merge", "outer_lr", "outer_momentum", "outer_boost", "total_steps",
    "total_tokens", "lr_scale", "recipe_batch_size", "damping",
)  # fmt: skip


class DefaultNumber(int):
    """Marks an integer setting as left at its default, so that it may be adjusted to the model or the run."""


class _DefaultText(str):
    """Marks a string as a default, so that a preset may replace it."""

    def __str__(self) -> str:
        return self  # argparse passes a default through `str`, which must not make it explicit


class _DefaultRate(float):
    """Marks a float as a default, so that a preset may replace it."""


class _Source(str, enum.Enum):
    """Where the value of a setting comes from."""

    GIVEN = "given"
    DEFAULT = "default"
    DERIVED = "derived"  # from the preset, another setting, or the defaults at the start of the run
    LEGACY = "legacy"  # the setting keeps the meaning that it had up to release 0.5


class _Choice(NamedTuple):
    value: Any
    source: _Source


AUTO = "auto"  # as the value of a setting, selects its default
NOT_GIVEN = "not_given"  # the key under which stored settings list those that the user did not set
LEGACY = "legacy"  # the key under which they list those with `_Source.LEGACY`
REVISION = "revision"  # the key under which they store `SyncerConfig.revision`
# The run adapts these settings while they are left at their defaults.
ADAPTIVE = (
    "num_fragments", "sync_every", "expected_learners", "wire_format", "finish_wait_seconds",
    "checkpoint_every_seconds", "max_open_rounds",
)  # fmt: skip
OUTER_SETTINGS = ("outer_lr", "outer_momentum", "outer_optimizer")
EXPLICIT_STEP_SETTINGS = ("outer_lr", "outer_momentum", "outer_boost")  # Giving one turns off damping.
# An outer optimizer that the user configures runs as specified, without the additions of the default.
IMPLIED_BY_OUTER_SETTINGS = {"merge": "rda", "outer_boost": 0.0, "weight_decay_exponent": 0.0}
# algorithm/rules/ has a class for each.
MERGE_RULES = ("auto", "orthogonal", "rda", "rda-per-tensor", "average", "balanced", "rms")
PRESETS: dict[str, dict[str, Any]] = {
    "low-bandwidth": {"sync_every": 40, "wire_format": "int2"},
    # The paper does not publish its outer learning rate and momentum; these are DiLoCo's.
    "paper": {
        "merge": "rda-per-tensor",
        "on_arrival": "overwrite",
        "sync_every": 24,
        "wire_format": "bf16",
        "outer_lr": 0.7,
        "outer_momentum": 0.9,
        "outer_boost": 0.0,
        "weight_decay_exponent": 0.0,
    },
}
MAX_SYNCER_SHARDS = 512
DEFAULT_NUM_FRAGMENTS = DefaultNumber(24)
DEFAULT_SYNC_EVERY = DefaultNumber(24)
_type_hints = functools.cache(typing.get_type_hints)


def setting(default: Any, help: str) -> Any:
    """Return a dataclass field with the help text of its command-line option."""
    return field(default=default, metadata={"help": help})


@dataclass(frozen=True, kw_only=True, eq=False)
class SyncerConfig:
    """Settings of a run. The syncer owns them and sends them to each learner that joins.

    Defaults and the preset are resolved when the config is created, so each field holds the value in effect. A copy
    made with `dataclasses.replace` is resolved again only if its preset or outer optimizer differs. ``merge`` and
    ``outer_optimizer`` also accept a function, and then hold its name.

    Raises:
        ConfigError: A value has the wrong type or is out of range.
    """

    preset: str | None = setting(
        None,
        "A named group of settings: low-bandwidth (int2, a merge every 40 steps) or paper (the "
        "algorithm of the Decoupled DiLoCo paper). Explicit settings override it.",
    )
    num_fragments: int = setting(
        DEFAULT_NUM_FRAGMENTS,
        "Number of fragments (P) that the parameters are split into. The default is 24, but adapts to the model's "
        "size, down to 1 for a small model or adapter. An explicit value that the model is too small for is an error.",
    )
    sync_every: int = setting(
        DEFAULT_SYNC_EVERY,
        "Number of steps (H) between two merges of a fragment. Larger values use less bandwidth. The default is 24, "
        "but lower early in the run or after crashes, and higher on slow links. An explicit value always applies.",
    )
    min_quorum: int = setting(
        1,
        "Minimum number of learners (K) in a merge. With fewer connected, training continues and merges pause. "
        "Learners that finished or left permanently are not waited for. With 1, the fastest learner sets the pace.",
    )
    expected_learners: int = setting(
        DefaultNumber(1),
        "Number of learners to wait for before training starts. If it is given, weight decay and gradient clipping "
        "assume this many learners for the whole run. Default: wait for one, and follow the number that are working.",
    )
    start_timeout_seconds: float = setting(
        300.0, "Start without the missing learners this long after the first learner is ready."
    )
    overlap_steps: int = setting(2, "Number of training steps (tau) that a merge may overlap with.")
    grace_fraction: float = setting(0.8, "Fraction (gamma) of the slack time that the grace window may use.")
    max_grace_seconds: float | None = setting(
        None,
        "Maximum length of the grace window, in which a merge waits for slower learners. A learner whose step takes "
        "longer often misses merges. Default: the limit follows the measured step and transfer times.",
    )
    merge: str = setting(
        _DefaultText("rms"),
        "Merge rule: rms (each row keeps the root mean square of its lengths, and weak directions are lengthened), "
        "rda (radial-directional average of each row), rda-per-tensor (as in the paper), average, or your own as "
        "module:function. balanced and orthogonal are the defaults of earlier releases. Only rms and balanced also "
        "clip gradients as for the combined batch. "
        "If an outer optimizer setting is given, the default is rda.",
    )
    on_arrival: str = setting(
        _DefaultText("carry"),
        "How a learner applies a merged fragment: carry (keep local progress that is not merged yet) or overwrite "
        "(replace the fragment, as in the paper).",
    )
    outer_lr: float = setting(
        _DefaultRate(1.0),
        "Learning rate of the outer optimizer (SGD), by default 1. On a new run, setting this or outer_momentum to "
        "any number also changes the defaults of merge, outer_boost and weight_decay_exponent.",
    )
    outer_momentum: float | None = setting(
        None,
        "Nesterov momentum of the outer optimizer; 0 for none. Default: 1 - 1/sqrt(M) for M working learners, which "
        "changes only the direction of the outer step. The default merge rule uses less, especially for frequent "
        "merges, and lengthens lasting directions unless outer_boost is 0.",
    )
    outer_boost: float = setting(
        _DefaultRate(1.0),
        "Multiply the outer step of M working learners by 1 + outer_boost * (1 - 1/sqrt(M)). The default merge rule "
        "uses less, and shortens very noisy updates. The default is 1, or 0 if outer_lr or outer_momentum is given. "
        "Any explicit value turns off damping.",
    )
    damping: str = setting(
        _DefaultText(AUTO),
        "auto or off. If updates are large, damping lowers the learners' learning rate, and makes up for it in the "
        "outer step. It is part of the default merge rule. Any explicit outer_lr, outer_momentum or outer_boost also "
        "turns it off.",
    )
    wire_format: str = setting(
        _DefaultText("bf16"),
        "Compression of transferred updates, both ways: fp32, bf16, int8, int4 or int2. The default is bf16, or "
        "int4 if several learners train at least 50 M parameters. Slow links switch to smaller formats.",
    )
    total_steps: int | None = setting(
        None,
        "Global step at which the run ends or, with recipe_learners, the number of the recipe's steps. Default: taken "
        "from the first learner's script.",
    )
    num_shards: int | None = setting(
        None, "Number of data shards, for scripts that call shard_dataset. Default: taken from the first learner."
    )
    max_quarantined: int | None = setting(
        None,
        "Maximum number of bad batches, bad rows and unreadable files to skip. One more stops the run, so 0 stops it "
        "at the first. Default: no fixed number, because max_skipped_fraction limits their share.",
    )
    eval_every: int | None = setting(
        None,
        "Evaluate the global model every this many steps, on one learner's evaluation dataset. Default: never.",
    )
    finish_wait_seconds: float = setting(
        DefaultNumber(60),
        "How long the others may train after a learner has completed the run. The default is 60, or 10 steps if that "
        "is longer; it also stops much slower learners at once, waits longer for an evaluation, and gives the only "
        "reader of a dataset an hour to return. An explicit value replaces all of these.",
    )
    link_timeout_seconds: float = setting(
        10.0, "Heartbeat timeout: a learner that is silent for this long is disconnected."
    )
    checkpoint_every_seconds: float = setting(
        DefaultNumber(60),
        "Interval between the syncer's background checkpoints. The default grows with the model from 60 to 1800, and "
        "keeps checkpoints below a tenth of the time. Merges in between are kept in the journal, and a full journal "
        "also starts a checkpoint. Setting any value makes that journal shorter, for a faster recovery.",
    )
    keep_checkpoints: int = setting(3, "Number of syncer checkpoints to keep.")
    save_every: int | None = setting(
        None,
        "Have the syncer and every learner save a checkpoint every this many steps, as a point to roll back to. The "
        "syncer keeps the last keep_checkpoints of these in addition to its regular ones. Default: never.",
    )
    rollback_window_seconds: float = setting(
        3600.0,
        "Keep a checkpoint that is at least this old, as a point to roll back to. This takes the disk space of two "
        "more checkpoints; 0 keeps none.",
    )
    mirror: str | None = setting(
        None,
        "Keep a copy of the run at this path or fsspec URL, such as s3://bucket/run. A syncer whose run directory is "
        "empty restores the run from it. Secrets are not copied. An empty value ends mirroring.",
    )
    mirror_every_seconds: float = setting(
        600.0, "Interval between uploads to the mirror. It is at least twice the duration of the last upload."
    )
    linger_seconds: float = setting(
        0.0, "How long the syncer stays up after the run has finished, to send the final model to late learners."
    )
    max_open_rounds: int = setting(
        DefaultNumber(8), "Maximum number of concurrent merges. The default adapts to the number and size of fragments."
    )
    local_mix: float = setting(
        0.0, "With on_arrival=overwrite, the fraction (alpha) of the local parameters that a learner keeps."
    )
    syncer_shards: int = setting(
        1,
        "Number of syncer processes that divide the fragments, and with them memory, disk and traffic. Shard 0 is the "
        "coordinator. `hf-diloco launch` starts the others; with `hf-diloco syncer`, run `hf-diloco shard` for each.",
    )
    max_skipped_fraction: float | None = setting(
        None,
        "Largest share of the rows, examples or files that may be skipped as bad before the run stops. Up to 100 rows, "
        "100 batches and 3 files are tolerated whatever their share. Default: 0.01, unless max_quarantined is set.",
    )
    weight_decay_exponent: float = setting(
        _DefaultRate(0.5),
        "Divide the weight decay of AdamW or Muon by the number of working learners, or by expected_learners if that "
        "is given, to this power. With 0.5, it regularizes about as much as in data-parallel training on the combined "
        "batch. If outer_lr or outer_momentum is given, the default is 0.",
    )
    total_tokens: int | None = setting(
        None,
        "End the run when all learners together have trained this many tokens, not counting lost work. The script's "
        "learning rate schedule is stretched or compressed to fit. Default: the length is set in steps or epochs.",
    )
    lr_scale: float = setting(
        1.0,
        "Multiply the learning rate of every learner by this factor, for example by 0.5 when resuming after a loss "
        "spike. It replaces the factor of an earlier resume.",
    )
    outer_optimizer: str | None = setting(
        None,
        "Your own outer optimizer, as module:function. The function takes a list of parameters and returns a PyTorch "
        "optimizer. Like outer_lr, it changes other defaults. Default: SGD with outer_lr and outer_momentum.",
    )
    recipe_learners: int | None = setting(
        None,
        "The script's batch, learning rate and length were chosen for this many learners like the first; pass 1 for a "
        "script that works on one machine. Learners then divide its gradient accumulation, scale the optimizer for "
        "the rest, and share its max_steps. Default: each learner adds its whole batch, as under DDP.",
    )
    recipe_batch_size: int | None = setting(
        None,
        "The examples in one optimizer step of the recipe, over all its devices and accumulated batches. If a loop "
        "accumulates by its own count, the size is multiplied by that count, unless it equals the loop's whole step. "
        "It needs recipe_learners, and on a resume it applies to the remaining steps. Default: recipe_learners times "
        "the step of the first learner to connect, unless that one fails first.",
    )
    # `dataclasses.replace` passes this on to the copy. Python 3.10 cannot evaluate `InitVar[...]` as a type hint.
    _origin: InitVar = None  # type: ignore[type-arg]

    def __post_init__(self, origin: dict[str, _Choice] | None) -> None:
        arguments = with_named_factories({name: plain(getattr(self, name)) for name in DEFAULTS})
        choices = _resolve(without_auto(arguments)) if origin is None else _replace(origin, arguments)
        choices["damping"] = _choose_damping(choices)
        vars(self).update({name: choices[name].value for name in DEFAULTS}, _origin=choices)
        self._validate()

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if "_origin" in state:
            # A config that a release up to 0.10 has pickled equals one that is created with the same arguments.
            state["_origin"].setdefault(REVISION, _Choice(NEWEST_REVISION, _Source.DERIVED))
            state["_origin"]["damping"] = _choose_damping(state["_origin"])
            vars(self)["damping"] = state["_origin"]["damping"].value
            # Pickle does not keep the identity of a float, on which `_replace` relies.
            vars(self)["outer_boost"] = state["_origin"]["outer_boost"].value

    def _validate(self) -> None:
        require_types(self)
        for name, kind in annotations_of(self).items():
            if kind.startswith("int") and name != "max_quarantined":  # all of them are counts
                require(self, name, getattr(self, name) is None or getattr(self, name) >= 1, "at least 1")
        require(self, "max_quarantined", (self.max_quarantined or 0) >= 0, "at least 0")
        require(self, "max_skipped_fraction", 0 <= (self.max_skipped_fraction or 0) <= 1, "between 0 and 1")
        require(self, "start_timeout_seconds", 0 <= self.start_timeout_seconds < math.inf, "at least 0, and finite")
        for name in ("max_grace_seconds", "finish_wait_seconds", "linger_seconds", "rollback_window_seconds"):
            require(self, name, (getattr(self, name) or 0) >= 0, "at least 0")
        for name in ("link_timeout_seconds", "checkpoint_every_seconds", "mirror_every_seconds"):
            require(self, name, getattr(self, name) > 0, "above 0")
        require(self, "grace_fraction", 0 <= self.grace_fraction <= 1, "between 0 and 1")
        require(self, "lr_scale", 0 < self.lr_scale < math.inf, "above 0, and finite")
        require(self, "outer_lr", 0 < self.outer_lr < math.inf, "above 0, and finite")
        require(self, "outer_momentum", 0 <= (self.outer_momentum or 0) < 1, "at least 0 and below 1")
        require(self, "outer_boost", 0 <= self.outer_boost < math.inf, "at least 0, and finite")
        require(self, "weight_decay_exponent", 0 <= self.weight_decay_exponent <= 1, "between 0 and 1")
        is_rule = self.merge in MERGE_RULES or is_factory_name(self.merge)
        require(self, "merge", is_rule, f"one of {', '.join(MERGE_RULES)}, or module:function")
        if self.outer_optimizer is not None:
            self._validate_custom_optimizer()
        require(self, "damping", self.damping in (AUTO, "off"), "auto or off")
        require(self, "on_arrival", self.on_arrival in ("carry", "overwrite"), "carry or overwrite")
        require(self, "wire_format", self.wire_format in WIRE_FORMATS, "one of " + ", ".join(WIRE_FORMATS))
        require(self, "local_mix", 0 <= self.local_mix < 1, "at least 0 and below 1")
        require(self, "local_mix", not self.local_mix or self.on_arrival == "overwrite", "0 with on_arrival='carry'")
        require(self, "syncer_shards", self.syncer_shards <= MAX_SYNCER_SHARDS, f"at most {MAX_SYNCER_SHARDS}")
        if self.syncer_shards > self.num_fragments:
            raise ConfigError(
                Setting("syncer_shards", self.syncer_shards),
                " exceeds ",
                Setting("num_fragments", int(self.num_fragments)),
                ". Each shard needs a fragment: lower --syncer-shards or raise --num-fragments.",
            )
        if self.recipe_batch_size is not None and self.recipe_learners is None:
            raise ConfigError(
                Setting("recipe_batch_size", self.recipe_batch_size),
                " needs a run with a recipe. Omit it, or start a new run with ",
                Setting("recipe_learners", 1),
                ".",
            )
        if self.min_quorum > self.expected_learners:
            raise ConfigError(
                Setting("min_quorum", self.min_quorum),
                " is above ",
                Setting("expected_learners", self.expected_learners),
                ": no round could close. Lower ",
                Setting("min_quorum"),
                ", or raise ",
                Setting("expected_learners"),
                " to the number of learners you start.",
            )

    def _validate_custom_optimizer(self) -> None:
        require(self, "outer_optimizer", is_factory_name(self.outer_optimizer), "of the form module:function")
        is_ignored = {
            "outer_lr": "outer_lr" in given_settings(self),
            "outer_momentum": "outer_momentum" in given_settings(self),
            "outer_boost": self.outer_boost > 0,
            "merge": self.merge not in ("rda", "rda-per-tensor", "average") and not is_factory_name(self.merge),
        }
        if name := next(filter(is_ignored.get, is_ignored), None):
            raise ConfigError(
                Setting(name, getattr(self, name)),
                " is part of the built-in outer step, which ",
                Setting("outer_optimizer"),
                " replaces. Omit one of them.",
            )

    def __eq__(self, other: object) -> bool:
        return self._behavior() == other._behavior() if isinstance(other, SyncerConfig) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._behavior())

    def _behavior(self) -> tuple[Any, ...]:
        return self.revision, self.merges_early, *((getattr(self, name), self.is_automatic(name)) for name in DEFAULTS)

    def is_automatic(self, name: str) -> bool:
        """Return whether the run may adapt a setting, because neither the user nor a preset has fixed it.

        A run that was started by an earlier release adapts only the settings that that release adapted.
        """
        return name in ADAPTIVE and _choices(self)[name].source is _Source.DEFAULT

    @property
    def revision(self) -> int:
        """The version of the arithmetic, which a run keeps for life. A new run has the newest one."""
        return int(_choices(self)[REVISION].value)

    @property
    def merges_early(self) -> bool:
        """Whether merges are more frequent early in the run."""
        return _choices(self)["sync_every"].source in (_Source.DEFAULT, _Source.LEGACY)

    @property
    def weight_decay_factor(self) -> float:
        """The factor by which learners multiply their weight decay if ``expected_learners`` of them work."""
        return math.pow(self.expected_learners, -self.weight_decay_exponent)

    @classmethod
    def paper(cls, **settings: Any) -> SyncerConfig:
        """Return a config with the paper's settings, except that RDA is row-wise (unlike ``preset="paper"``)."""
        return cls(**{**PRESETS["paper"], "merge": "rda", **settings})


DEFAULTS: dict[str, Any] = {item.name: item.default for item in dataclasses.fields(SyncerConfig)}
# A mirror may be named "auto", and the length and the batch of a run have no default to return to.
ACCEPT_AUTO = {*MAY_CHANGE, *ADAPTIVE} - {"mirror", "total_steps", "recipe_batch_size"}


def shown_default(name: str) -> Any:
    """Return a setting's default as the user would pass it, which is "auto" if no other value has the same effect."""
    return AUTO if name in (*ADAPTIVE, "outer_lr", "outer_boost") else DEFAULTS[name]


def is_auto(name: str, value: Any) -> bool:
    """Return whether ``value`` asks for the default of a setting."""
    return name in ACCEPT_AUTO and isinstance(value, str) and value == AUTO


def without_auto(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the explicit settings of a new run, for which "auto" is the same as omitting a setting.

    The exceptions are ``merge`` and ``damping``, which then have their default even if other settings imply another.
    """
    explicit = {name: value for name, value in given.items() if not is_auto(name, value)}
    for name in ("merge", "damping"):
        if is_auto(name, given.get(name)) and not isinstance(given[name], _DefaultText):
            explicit[name] = _without_marker(name, DEFAULTS[name])
    return explicit


def _resolve(arguments: Mapping[str, Any]) -> dict[str, _Choice]:
    """Choose the settings of a new run."""
    given = {name: value for name, value in arguments.items() if not _is_unset(name, value)}
    choices = {name: _read_argument(name, default) for name, default in DEFAULTS.items()}
    for name, value in with_implied_settings(given).items():
        choices[name] = _Choice(value, _Source.GIVEN if name in given else _Source.DERIVED)
    return choices | {REVISION: _Choice(NEWEST_REVISION, _Source.DERIVED)}


def _replace(origin: dict[str, _Choice], arguments: Mapping[str, Any]) -> dict[str, _Choice]:
    """Choose the settings of a copy that `dataclasses.replace` makes."""
    choices = dict(origin)
    for name, value in arguments.items():
        # A caller's literal is never the object that `_without_marker` created, so passing "bf16" fixes the wire
        # format, and passing an outer_boost of 1.0 turns off damping.
        is_compared_by_identity = isinstance(value, str) or name == "outer_boost"
        is_copied = value is origin[name].value if is_compared_by_identity else _is_equal(value, origin[name].value)
        if not is_copied:
            choices[name] = _read_argument(name, value)
    if all(choices[name].value == origin[name].value for name in ("preset", "outer_optimizer")):
        return choices
    given = {name: value for name, (value, source) in choices.items() if source is _Source.GIVEN}
    return _resolve(given) | {REVISION: origin[REVISION]}


def _choose_damping(choices: Mapping[str, _Choice]) -> _Choice:
    """Choose the value of ``damping`` that is in effect. Unless the user has set it, it follows the other settings."""
    own = choices.get("damping")  # missing in a config that release 0.12 or earlier has pickled
    is_given = own is not None and own.source is _Source.GIVEN
    if own is not None and is_given and own.value != AUTO:
        return own
    explicit = [name for name in EXPLICIT_STEP_SETTINGS if choices[name].source is _Source.GIVEN]
    has_other_step = any(choices[name].value != DEFAULTS[name] for name in ("merge", "on_arrival", *explicit))
    if has_other_step or (explicit and not is_given):
        # A new string, since `_replace` tells a copied value from the caller's "off" by its identity.
        return _Choice(_without_marker("damping", _DefaultText("off")), _Source.DERIVED)
    return _Choice(AUTO, _Source.GIVEN if is_given else _Source.DEFAULT)


def _read_argument(name: str, value: Any) -> _Choice:
    return _Choice(_without_marker(name, value), _Source.DEFAULT if _is_unset(name, value) else _Source.GIVEN)


def _is_unset(name: str, value: Any) -> bool:
    return isinstance(value, DefaultNumber | _DefaultText | _DefaultRate) or _is_equal(value, DEFAULTS[name])


def _is_equal(value: Any, other: Any) -> bool:
    return type(value) is type(other) and bool(value == other)


def _without_marker(name: str, value: Any) -> Any:
    """Remove the marker from a default, since serializers reject it. Numbers that are stored as ``None`` keep it."""
    if isinstance(value, _DefaultText):
        return str.__str__(value)
    if isinstance(value, _DefaultRate):
        return float(value)
    if isinstance(value, DefaultNumber) and name == "expected_learners":
        return int(value)
    return value


def _choices(config: SyncerConfig) -> dict[str, _Choice]:
    return typing.cast("dict[str, _Choice]", vars(config)["_origin"])


def _from_choices(choices: dict[str, _Choice]) -> SyncerConfig:
    return SyncerConfig(**{name: choices[name].value for name in DEFAULTS}, _origin=choices)


def given_settings(config: SyncerConfig) -> dict[str, Any]:
    """Return the settings that the user chose."""
    return {name: value for name, (value, source) in _choices(config).items() if source is _Source.GIVEN}


def has_legacy_decay(config: SyncerConfig) -> bool:
    """Return whether learners scale the weight decay of the same optimizers as release 0.5."""
    return _choices(config)["weight_decay_exponent"].source is _Source.LEGACY


def with_implied_settings(given: Mapping[str, Any]) -> dict[str, Any]:
    """Fill in the settings that are implied by the explicit ones in ``given``.

    A preset supplies its values, and configuring the outer optimizer selects "rda", no boost and unscaled decay.

    Raises:
        ConfigError: The preset is unknown.
    """
    preset = given.get("preset")
    if preset not in (None, *PRESETS):
        raise ConfigError(Setting("preset", preset), f" is unknown; it must be one of {', '.join(PRESETS)}.")
    implied = IMPLIED_BY_OUTER_SETTINGS if given.keys() & OUTER_SETTINGS else {}
    return {**implied, **PRESETS.get(preset or "", {}), **given}


def require_types(config: Any) -> None:
    """Check each field of a dataclass against its annotation. An int is accepted for a float."""
    hints = _type_hints(config.__class__)
    for name, annotation in annotations_of(config).items():
        value = getattr(config, name)
        try:
            msgspec.convert(float(value) if isinstance(value, float) else value, hints[name])  # numpy.float64 too
        except msgspec.ValidationError:
            shown = type(value).__name__ if name == "token" else f"{value!r} ({type(value).__name__})"
            raise ConfigError(f"{name} must be {annotation.replace(' | ', ' or ')}, not {shown}.") from None


def annotations_of(config: Any) -> dict[str, str]:
    """Return a dataclass's annotations as written, since HfArgumentParser strips ``None`` from ``Field.type``."""
    written = {name: kind for base in type(config).__mro__ for name, kind in inspect.get_annotations(base).items()}
    return {item.name: written[item.name] for item in dataclasses.fields(config)}


def require(config: Any, name: str, holds: bool, allowed: str) -> None:
    """Raise a ``ConfigError`` that describes the allowed values of a setting if its validity check failed."""
    if not holds:
        raise ConfigError(Setting(name, getattr(config, name)), f" is out of range; it must be {allowed}.")


def config_to_dict(config: SyncerConfig) -> dict[str, Any]:
    """Return the settings as stored in the run's ``config.json``, with ``None`` for adaptive defaults."""
    settings = dataclasses.asdict(config)
    values = {name: None if isinstance(value, DefaultNumber) else value for name, value in settings.items()}
    legacy = [name for name, choice in _choices(config).items() if choice.source is _Source.LEGACY]
    not_given = sorted(values.keys() - given_settings(config))
    return {**values, NOT_GIVEN: not_given, LEGACY: legacy, REVISION: config.revision}


def config_from_dict(values: Mapping[str, Any]) -> SyncerConfig:
    """Create a config from settings or the output of :func:`config_to_dict`. Raise ``ConfigError`` if invalid."""
    return config_from_stored(values) if values.get(NOT_GIVEN) is not None else SyncerConfig(**_settings_in(values))


def _settings_in(values: Mapping[str, Any]) -> dict[str, Any]:
    if unknown := values.keys() - {*DEFAULTS, NOT_GIVEN, LEGACY, REVISION}:
        raise ConfigError(f"unknown setting {sorted(unknown)[0]!r}; known are {', '.join(sorted(DEFAULTS))}.")
    return {name: value for name, value in values.items() if name in DEFAULTS and value is not None}


def config_from_stored(values: Mapping[str, Any]) -> SyncerConfig:
    """Create a config from the settings that any release stored. Each keeps its value, even if its default changed."""
    for key in (NOT_GIVEN, LEGACY):
        if not isinstance(values.get(key, []), list):
            raise ConfigError(f"{key} must be a list of settings, not {values[key]!r}.")
    revision = values.get(REVISION, 1)
    if revision not in range(1, NEWEST_REVISION + 1):
        raise ConfigError(f"{REVISION} must be between 1 and {NEWEST_REVISION}, not {revision!r}.")
    settings = with_implied_settings(_settings_in(values))  # a run that predates outer_boost has none
    if NOT_GIVEN in values and LEGACY in values:
        not_given, legacy = values[NOT_GIVEN], values[LEGACY]
    else:
        not_given, legacy = _upgrade(settings, values.get(NOT_GIVEN, []))
    preset = PRESETS.get(settings.get("preset", ""), {})
    choices = {REVISION: _Choice(revision, _Source.DERIVED)}
    for name in DEFAULTS:
        default = _without_marker(name, DEFAULTS[name])
        value, source = _read_argument(name, settings.get(name, default))
        if name in legacy:
            source = _Source.LEGACY
        elif name in not_given or (name == "damping" and name not in settings):  # which release 0.13 added
            source = _Source.DEFAULT if _is_equal(value, default) and name not in preset else _Source.DERIVED
        choices[name] = _Choice(value, source)
    return _from_choices(choices)


def _upgrade(settings: Mapping[str, Any], not_given: list[str]) -> tuple[list[str], list[str]]:
    """Return the lists ``NOT_GIVEN`` and ``LEGACY`` for settings that a release up to 0.6 stored."""
    if any(name not in MAY_CHANGE for name in not_given):  # 0.6 started the run, as opposed to only resuming it
        return not_given, []
    legacy = ["weight_decay_exponent"]
    if "sync_every" not in settings and "sync_every" not in not_given:
        legacy.append("sync_every")  # merges early, but does not adapt to the links
    # Earlier releases did not record what was given, so assume that these values were not.
    presumed = {"outer_lr": 1.0, **IMPLIED_BY_OUTER_SETTINGS, **PRESETS.get(settings.get("preset", ""), {})}
    return not_given + [name for name, value in presumed.items() if settings.get(name) == value], legacy


def copy_settings(config: SyncerConfig, source: SyncerConfig, names: Iterable[str], **given: Any) -> SyncerConfig:
    """Return ``config`` with the named settings of ``source``, which stay automatic if they are, and with ``given``."""
    copied = {name: _choices(source)[name] for name in names}
    explicit = {name: _read_argument(name, DEFAULTS[name] if value is None else value) for name, value in given.items()}
    return _from_choices(_choices(config) | copied | explicit)
