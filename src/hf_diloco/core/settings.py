"""The settings that the syncer and all learners of a run share."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import math
import typing
from collections.abc import Iterable, Mapping
from dataclasses import InitVar, dataclass, field
from typing import Any, NamedTuple

import msgspec

from hf_diloco.core.factories import is_factory_name, with_named_factories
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


class _Origin(NamedTuple):
    """What a config consists of. `dataclasses.replace` passes it on, so that the copy knows what has changed."""

    given: Mapping[str, Any]  # only what the user chose
    resolved: Mapping[str, Any]  # the value in effect of every setting


AUTO = "auto"  # as the value of a setting, selects its default
NOT_GIVEN = "not_given"  # the key under which stored settings list those that the user did not set
# Passing one of these defaults has another effect than omitting it, so their fields are ``None`` until resolved.
_RESOLVED_DEFAULTS = {
    "num_fragments": 24, "sync_every": 24, "expected_learners": 1, "wire_format": "bf16", "finish_wait_seconds": 60,
    "checkpoint_every_seconds": 60, "max_open_rounds": 8, "merge": "rms", "on_arrival": "carry", "outer_lr": 1.0,
    "outer_boost": 1.0, "damping": AUTO, "weight_decay_exponent": 0.5, "recipe_learners": 1,
}  # fmt: skip
# The run adapts these settings while they are left at their defaults.
ADAPTIVE = (
    "num_fragments", "sync_every", "expected_learners", "wire_format", "finish_wait_seconds",
    "checkpoint_every_seconds", "max_open_rounds",
)  # fmt: skip
_STORED_AS_NONE = sorted({*ADAPTIVE} - {"expected_learners", "wire_format"})  # while they are automatic
OUTER_SETTINGS = ("outer_lr", "outer_momentum", "outer_optimizer")
EXPLICIT_STEP_SETTINGS = ("outer_lr", "outer_momentum", "outer_boost")  # Giving one turns off damping.
# An outer optimizer that the user configures runs as specified, without the additions of the default.
IMPLIED_BY_OUTER_SETTINGS = {"merge": "rda", "outer_boost": 0.0, "weight_decay_exponent": 0.0}
# algorithm/rules/ has a class for each.
MERGE_RULES = ("rms", "rda", "rda-per-tensor", "average")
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
_type_hints = functools.cache(typing.get_type_hints)


def setting(default: Any, help: str) -> Any:
    """Return a dataclass field with the help text of its command-line option."""
    return field(default=default, metadata={"help": help})


@dataclass(frozen=True, kw_only=True, eq=False)
class SyncerConfig:
    """Settings of a run. The syncer owns them and sends them to each learner that joins.

    Defaults and the preset are resolved when the config is created, so each field holds the value in effect. In a copy
    made with `dataclasses.replace`, a setting counts as given if its value differs. The others are resolved again only
    if the preset or the outer optimizer differs. ``merge`` and ``outer_optimizer`` also accept a function, and then
    hold its name.

    Raises:
        ConfigError: A value has the wrong type or is out of range.
    """

    preset: str | None = setting(
        None,
        "A named group of settings: low-bandwidth (int2, a merge every 40 steps) or paper (the "
        "algorithm of the Decoupled DiLoCo paper). Explicit settings override it.",
    )
    num_fragments: int = setting(
        None,
        "Number of fragments (P) that the parameters are split into. The default is 24, but adapts to the model's "
        "size, down to 1 for a small model or adapter. An explicit value that the model is too small for is an error.",
    )
    sync_every: int = setting(
        None,
        "Number of steps (H) between two merges of a fragment. Larger values use less bandwidth. The default is 24, "
        "but lower early in the run or after crashes, and higher on slow links. An explicit value always applies.",
    )
    min_quorum: int = setting(
        1,
        "Minimum number of learners (K) in a merge. With fewer connected, training continues and merges pause. "
        "Learners that finished or left permanently are not waited for. With 1, the fastest learner sets the pace.",
    )
    expected_learners: int = setting(
        None,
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
        None,
        "Merge rule: rms (each row keeps the root mean square of its lengths, and weak directions are lengthened), "
        "rda (radial-directional average of each row), rda-per-tensor (as in the paper), average, or your own as "
        "module:function. Only rms also clips gradients as for the combined batch. "
        "If an outer optimizer setting is given, the default is rda.",
    )
    on_arrival: str = setting(
        None,
        "How a learner applies a merged fragment: carry (keep local progress that is not merged yet) or overwrite "
        "(replace the fragment, as in the paper).",
    )
    outer_lr: float = setting(
        None,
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
        None,
        "Multiply the outer step of M working learners by 1 + outer_boost * (1 - 1/sqrt(M)). The default merge rule "
        "uses less, and shortens very noisy updates. The default is 1, or 0 if outer_lr or outer_momentum is given. "
        "Any explicit value turns off damping.",
    )
    damping: str = setting(
        None,
        "auto or off. A run from scratch whitens its merges. If updates are large, damping also lowers the learners' "
        "learning rate, and whitening makes up for that. Both are part of the default merge rule. Any explicit "
        "outer_lr, outer_momentum or outer_boost also turns them off.",
    )
    wire_format: str = setting(
        None,
        "Compression of transferred updates, both ways: fp32, bf16, int8, int4 or int2. The default is bf16, or "
        "int4 if several learners train at least 50 M parameters. Slow links switch to smaller formats.",
    )
    total_steps: int | None = setting(
        None,
        "Number of steps of the recipe, which the learners share. Default: taken from the first learner's script.",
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
        None,
        "How long the others may train after a learner has completed the run. The default is 60, or 10 steps if that "
        "is longer; it also stops much slower learners at once, waits longer for an evaluation, and gives the only "
        "reader of a dataset an hour to return. An explicit value replaces all of these.",
    )
    link_timeout_seconds: float = setting(
        10.0, "Heartbeat timeout: a learner that is silent for this long is disconnected."
    )
    checkpoint_every_seconds: float = setting(
        None,
        "Interval between the syncer's background checkpoints. The default grows with the model from 60 to 1800, and "
        "keeps checkpoints below a tenth of the time. Merges in between are kept in the journal, and a full journal "
        "also starts a checkpoint. Setting any value makes that journal shorter, for a faster recovery.",
    )
    keep_checkpoints: int = setting(3, "Number of syncer checkpoints to keep, if the disk has room for them.")
    save_every: int | None = setting(
        None,
        "Have the syncer and every learner save a checkpoint every this many steps, as a point to roll back to. The "
        "syncer keeps the last keep_checkpoints of these in addition to its regular ones. Default: never.",
    )
    rollback_window_seconds: float = setting(
        3600.0,
        "Keep a checkpoint that is at least this old, as a point to roll back to, if the disk has room for two "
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
        None, "Maximum number of concurrent merges. The default adapts to the number and size of fragments."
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
        "Largest share of the rows, examples or files that may be skipped as bad before the run stops. Until a stream "
        "has been read once, 100 rows and 100 batches are tolerated. Default: 0.01, unless max_quarantined is set.",
    )
    weight_decay_exponent: float = setting(
        None,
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
    recipe_learners: int = setting(
        None,
        "The script's batch, learning rate and length were chosen for this many learners like the first. Any number of "
        "learners then share that batch and that length. The default is 1, for a script that works on one machine, or "
        "expected_learners with the preset paper.",
    )
    recipe_batch_size: int | None = setting(
        None,
        "The examples in one optimizer step of the recipe, over all its devices and accumulated batches, including "
        "those that a loop accumulates by its own count. On a resume, it applies to the remaining steps. Default: the "
        "batch of the learner's checkpoint that a new run continues, or else recipe_learners times the step of the "
        "first learner to connect, unless that one fails first.",
    )
    _origin: InitVar[_Origin | None] = None

    def __post_init__(self, origin: _Origin | None) -> None:
        arguments = with_named_factories({name: plain(getattr(self, name)) for name in DEFAULTS})
        origin = _with_damping(_resolve(_explicit(arguments)) if origin is None else _replace(origin, arguments))
        vars(self).update(origin.resolved, _origin=origin)
        self._validate()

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
                Setting("num_fragments", self.num_fragments),
                ". Each shard needs a fragment: lower --syncer-shards or raise --num-fragments.",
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
        return tuple((getattr(self, name), self.is_automatic(name)) for name in DEFAULTS)

    def is_automatic(self, name: str) -> bool:
        """Return whether the run may adapt a setting, because neither the user nor a preset has fixed it."""
        is_fixed = name in _origin_of(self).given or name in PRESETS.get(self.preset or "", ())
        return name in ADAPTIVE and not is_fixed and getattr(self, name) == DEFAULTS[name]

    @property
    def weight_decay_factor(self) -> float:
        """The factor by which learners multiply their weight decay if ``expected_learners`` of them work."""
        return math.pow(self.expected_learners, -self.weight_decay_exponent)


_OMITTED: dict[str, Any] = {item.name: item.default for item in dataclasses.fields(SyncerConfig)}
DEFAULTS: dict[str, Any] = _OMITTED | _RESOLVED_DEFAULTS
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
        if is_auto(name, given.get(name)):
            explicit[name] = DEFAULTS[name]
    return explicit


def _explicit(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that differ from omitting them."""
    return {name: value for name, value in without_auto(arguments).items() if not _is_equal(value, _OMITTED[name])}


def _is_equal(value: Any, other: Any) -> bool:
    """Compare two values, such that one of the wrong type differs and is therefore validated."""
    return isinstance(value, type(other)) and isinstance(other, type(value)) and bool(value == other)


def _resolve(given: Mapping[str, Any]) -> _Origin:
    """Choose the settings of a new run."""
    return _Origin(given, DEFAULTS | with_implied_settings(given))


def _replace(origin: _Origin, arguments: Mapping[str, Any]) -> _Origin:
    """Choose the settings of a copy that `dataclasses.replace` makes."""
    changes = {name: value for name, value in arguments.items() if not _is_equal(value, origin.resolved[name])}
    copy = _change(origin, changes)
    return _resolve(copy.given) if changes.keys() & {"preset", "outer_optimizer"} else copy


def _change(origin: _Origin, changes: Mapping[str, Any]) -> _Origin:
    """Give some settings or return them to their defaults, without any effect on the others."""
    explicit = _explicit(changes)
    unchanged = {name: value for name, value in origin.given.items() if name not in changes}
    defaults = {name: DEFAULTS[name] for name in changes}
    return _Origin(unchanged | explicit, {**origin.resolved, **defaults, **explicit})


def _with_damping(origin: _Origin) -> _Origin:
    """Choose the value of ``damping`` that is in effect. Unless the user has set it, it follows the other settings."""
    given, resolved = origin
    if given.get("damping", AUTO) != AUTO:
        return origin
    explicit = [name for name in EXPLICIT_STEP_SETTINGS if name in given]
    has_other_step = any(resolved[name] != DEFAULTS[name] for name in ("merge", "on_arrival", *explicit))
    if has_other_step or (explicit and "damping" not in given):
        others = {name: value for name, value in given.items() if name != "damping"}
        return _Origin(others, {**resolved, "damping": "off"})
    return _Origin(given, {**resolved, "damping": AUTO})


def _origin_of(config: SyncerConfig) -> _Origin:
    return typing.cast("_Origin", vars(config)["_origin"])


def _from_origin(origin: _Origin) -> SyncerConfig:
    return SyncerConfig(**origin.resolved, _origin=origin)


def given_settings(config: SyncerConfig) -> dict[str, Any]:
    """Return the settings that the user chose."""
    return dict(_origin_of(config).given)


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
    if preset == "paper" and "expected_learners" in given:  # in the paper, each learner adds its whole batch
        implied = {**implied, "recipe_learners": given["expected_learners"]}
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
    values = {name: getattr(config, name) for name in DEFAULTS}
    unset = {name: None for name in _STORED_AS_NONE if config.is_automatic(name)}
    return {**values, **unset, NOT_GIVEN: sorted(values.keys() - given_settings(config))}


def config_from_dict(values: Mapping[str, Any]) -> SyncerConfig:
    """Create a config from settings or the output of :func:`config_to_dict`. Raise ``ConfigError`` if invalid."""
    return config_from_stored(values) if values.get(NOT_GIVEN) is not None else SyncerConfig(**_settings_in(values))


def _settings_in(values: Mapping[str, Any]) -> dict[str, Any]:
    if unknown := values.keys() - {*DEFAULTS, NOT_GIVEN}:
        raise ConfigError(f"unknown setting {sorted(unknown)[0]!r}; known are {', '.join(sorted(DEFAULTS))}.")
    return {name: value for name, value in values.items() if name in DEFAULTS and value is not None}


def config_from_stored(values: Mapping[str, Any]) -> SyncerConfig:
    """Create a config from stored settings. Each keeps its value, even if its default has changed."""
    not_given = values.get(NOT_GIVEN, [])
    if not isinstance(not_given, list):
        raise ConfigError(f"{NOT_GIVEN} must be a list of settings, not {not_given!r}.")
    stored = _settings_in(values)
    given = _explicit({name: value for name, value in stored.items() if name not in not_given})
    return _from_origin(_Origin(given, DEFAULTS | with_implied_settings(stored)))


def with_given(config: SyncerConfig, **given: Any) -> SyncerConfig:
    """Return ``config`` with more explicit settings. Unlike `dataclasses.replace`, this fixes an unchanged one too."""
    return _from_origin(_change(_origin_of(config), given))


def copy_settings(config: SyncerConfig, source: SyncerConfig, names: Iterable[str], **given: Any) -> SyncerConfig:
    """Return ``config`` with the named settings of ``source``, which stay automatic if they are, and with ``given``."""
    copied = {name: getattr(source, name) for name in names}
    kept = {name: value for name, value in given_settings(config).items() if name not in copied}
    taken = {name: value for name, value in given_settings(source).items() if name in copied}
    return _from_origin(_change(_Origin(kept | taken, {**_origin_of(config).resolved, **copied}), given))
