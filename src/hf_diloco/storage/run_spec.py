"""The settings and model layout of a run."""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from hf_diloco.core.fragments import FragmentLayout, Shape, most_fragments
from hf_diloco.core.settings import SyncerConfig, config_from_stored, config_to_dict, with_given
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.data_records import UNLIMITED, DataPlan
from hf_diloco.protocol.length import Epochs, RecipeSteps, RunLength, Steps, Tokens, Unit
from hf_diloco.protocol.link_meter import probe_bytes
from hf_diloco.protocol.messages import Hello, Welcome
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE
from hf_diloco.protocol.syncer.transfers.flow import min_num_fragments
from hf_diloco.storage import events
from hf_diloco.storage.stored_hello import StoredHello

_MIN_FRAGMENT_PARAMETERS = 1 << 20  # by default; below this size, most of the cost of a merge is fixed
# A few fragments may be smaller. A slow link then returns each sooner, and uploads one while it downloads another.
_MAX_SMALL_FRAGMENTS, _MIN_SMALL_FRAGMENT_PARAMETERS = 4, 1 << 17
_OPTIONAL = (
    "training_key", "estimated_steps", "num_reopenings", "num_make_up_steps", "has_new_tokenizer", "earlier_lengths",
)  # fmt: skip


@dataclass
class RunSpec:
    """What the learners of a run share: its settings, and the model, length, optimizer and data of the first learner.

    ``syncer/learners/admission.py`` compares each learner that joins with this record.
    """

    config: SyncerConfig  # with num_fragments, total_steps and num_shards resolved
    layout: FragmentLayout
    hello: StoredHello  # of the first learner; steps_from_epochs is set only if total_steps was derived from it
    learner_id: int
    recipe: RecipeBatch  # syncer/learners/batch_choice.py keeps this up to date
    training_key: str = ""  # the run key at the time when `hello.training` was set
    estimated_steps: int | None = None  # the last step of a run by epochs or tokens, once it has been measured
    num_reopenings: int = 0  # The run was extended this often at the same length, to train what was missing.
    # Extensions have added these steps to replace lost work, so they do not add to the planned tokens.
    num_make_up_steps: int = 0
    has_new_tokenizer: bool = False  # A later stage has changed it, so the first learner's files are outdated.
    earlier_lengths: list[int] = dataclasses.field(default_factory=list)  # in steps, which scripts may still state

    @classmethod
    def from_first(cls, config: SyncerConfig, learner_id: int, hello: Hello) -> RunSpec:
        """Create the spec from the first learner's ``Hello``. Raise ``ConfigError`` if ``total_steps`` is not set."""
        if config.total_steps or config.total_tokens:
            hello = dataclasses.replace(hello, steps_from_epochs=False)
        total_steps = config.total_steps or hello.total_steps
        if config.total_tokens:  # the first report of a step replaces this estimate
            total_steps = max(total_steps or 0, hello.resumed_at + 1)
        if total_steps is None:
            raise ConfigError(
                "The length of the run is not set. Use DiLoCo(..., total_steps=...) or num_epochs in an Accelerate "
                "loop, max_steps in TrainingArguments, or --total-steps for `hf-diloco launch` or `hf-diloco "
                "syncer`."
            )
        layout = layout_of(config, dict(hello.shapes), hello.adapters, hello.size_factor)
        resolved = with_given(
            config,
            num_fragments=layout.num_fragments,
            total_steps=total_steps,
            num_shards=config.num_shards or hello.num_shards,
        )
        first = StoredHello.of(hello)
        recipe = RecipeBatch.proposed_by(learner_id, first.step, config.recipe_learners, first.recipe_step)
        return cls(resolved, _stored_layout(resolved, first) if first.additions else layout, first, learner_id, recipe)

    def to_dict(self) -> dict[str, Any]:
        return {
            "config": config_to_dict(self.config),
            "hello": msgspec.to_builtins(self.hello),
            "learner_id": self.learner_id,
            "recipe": self.recipe,
            **{name: getattr(self, name) for name in _OPTIONAL},
        }

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> RunSpec:
        """Deserialize :meth:`to_dict` output. Raise ``ConfigError`` if it is invalid."""
        config = config_from_stored(values["config"])
        try:
            hello = msgspec.convert(values["hello"], StoredHello)
            recipe = msgspec.convert(values["recipe"], RecipeBatch)
        except msgspec.ValidationError as error:
            raise ConfigError(f"The run has stored an invalid first learner or recipe: {error}.") from None
        optional = {name: values[name] for name in _OPTIONAL if name in values}
        return cls(config, _stored_layout(config, hello), hello, int(values["learner_id"]), recipe=recipe, **optional)

    @property
    def num_epochs(self) -> float | None:
        """The number of epochs to train, or ``None`` if the run's length is specified in steps."""
        return self.hello.data.num_epochs if self.hello.data and self.hello.steps_from_epochs else None

    @property
    def length(self) -> RunLength:
        """The number of tokens, epochs or steps that the run trains."""
        if self.config.total_tokens:
            return Tokens(self.config.total_tokens)
        if self.num_epochs:
            return Epochs(self.num_epochs)
        # Learners that count the epochs of their own shards share the work already.
        counts_own_epochs = self.hello.steps_from_epochs and self.hello.data is None
        if self.config.total_steps and not counts_own_epochs:
            return RecipeSteps(self.config.total_steps, self.recipe.counted_size, self.recipe.first_step)
        return Steps(self.last_step)

    @property
    def last_step(self) -> int:
        """The global step at which the run ends. In a run by epochs or tokens, it is an estimate."""
        assert self.config.total_steps is not None
        return self.estimated_steps or self.config.total_steps

    def with_length(self, amount: float, *, is_explicit: bool = False) -> RunSpec:
        """Return this run with another length in the same unit. Explicit steps override the learners' own epochs."""
        unit, previous = self.length.unit, self.length.amount
        resized = dataclasses.replace(self)
        if unit.follows_tokens:
            resized.estimated_steps = math.ceil(self.last_step * max(amount / previous, 1))
        if unit.given is Unit.STEPS:
            # Explicit steps would be another unit than the learners' own epochs.
            from_epochs = self.hello.steps_from_epochs and (unit is Unit.STEPS or not is_explicit)
            resized.hello = dataclasses.replace(self.hello, total_steps=int(amount), steps_from_epochs=from_epochs)
            resized.config = dataclasses.replace(self.config, total_steps=int(amount))
            resized.earlier_lengths = sorted({*self.earlier_lengths, int(previous)})
        elif unit is Unit.TOKENS:
            resized.config = dataclasses.replace(self.config, total_tokens=int(amount))
        else:
            assert self.hello.data is not None
            resized.hello = dataclasses.replace(self.hello, data=self.hello.data._replace(num_epochs=amount))
            resized.estimated_steps = math.ceil(self.last_step * amount / previous)
        return resized

    def with_parameters(self, shapes: Mapping[str, Shape]) -> RunSpec:
        """Return this run with one more group of additions in its layout."""
        additions = (*self.hello.additions, tuple(sorted(shapes)))
        hello = dataclasses.replace(self.hello, shapes=(*self.hello.shapes, *shapes.items()), additions=additions)
        return dataclasses.replace(self, hello=hello, layout=_stored_layout(self.config, hello))

    def with_layout_of(self, other: RunSpec) -> RunSpec:
        """Return this run with the layout that it had at another time."""
        hello = dataclasses.replace(self.hello, shapes=other.hello.shapes, additions=other.hello.additions)
        return dataclasses.replace(self, hello=hello, layout=other.layout)

    @property
    def schedule_steps(self) -> int:
        """The length of the learning rate schedule in a run by steps, which ``--total-steps`` may cut short."""
        assert self.config.total_steps is not None
        scripted = None if self.hello.steps_from_epochs else self.hello.total_steps
        return scripted or self.config.total_steps

    def awaits_stage(self, run_key: str) -> bool:
        """Return whether no learner has joined since the run got this key."""
        return run_key != self.training_key

    def set_training(self, event: events.Training) -> None:
        """Replace the optimizer settings and the traits that the learners share."""
        new_traits = set(event.traits) - set(self.hello.traits)
        self.has_new_tokenizer |= any(trait.kind in ("tokenizer", "vocabulary") for trait in new_traits)
        self.hello = dataclasses.replace(self.hello, training=event.spec, traits=event.traits or self.hello.traits)
        self.training_key = event.run_key

    def complete_from(self, hello: Hello) -> None:
        """Describe the base model of a run that has stored only its digest, once a learner has exactly that model.

        The traits stay unknown, because the run's own learners may differ in them and must be able to return.
        """
        if self.hello.frozen is None and hello.constants_digest == self.hello.constants_digest:
            self.hello = dataclasses.replace(self.hello, frozen=hello.frozen)

    def layout_event(self, *, is_simulated: bool = False) -> events.Layout:
        """Build the tape event that describes the model layout."""
        return events.Layout(
            fingerprint=self.layout.fingerprint,
            num_fragments=self.layout.num_fragments,
            total_steps=self.last_step,
            num_shards=self.config.num_shards,
            num_parameters=self.layout.num_parameters,
            shapes=None if is_simulated else dict(self.layout.shapes),
            adapters=self.hello.adapters,
            counts_global_steps=self.length.unit is Unit.STEPS,
        )

    def welcome(self, incarnation: int, outer_step: int, plan: DataPlan | None = None) -> Welcome:
        """Build the ``Welcome`` message for an admitted learner."""
        config = self.config
        assert config.total_steps is not None
        unit = Unit.EPOCHS if plan and plan.spec.num_epochs else self.length.unit
        return Welcome(
            incarnation=incarnation,
            num_fragments=config.num_fragments,
            sync_every=config.sync_every,
            outer_step=outer_step,
            total_steps=UNLIMITED if unit.follows_tokens or (plan and plan.spec.num_epochs) else config.total_steps,
            recipe_steps=config.total_steps if unit is Unit.RECIPE_STEPS else None,
            total_tokens=config.total_tokens,
            has_explicit_steps=not (self.hello.steps_from_epochs or config.total_tokens),
            on_arrival=config.on_arrival,
            wire_format=config.wire_format,
            expected_learners=config.expected_learners,
            start_timeout_seconds=config.start_timeout_seconds,
            local_mix=config.local_mix,
            weight_decay_factor=config.weight_decay_factor,
            probe_bytes=math.ceil(probe_bytes(self.hello.num_parameters) / self.hello.size_factor),
            save_every=config.save_every,
            wants_files=self.has_new_tokenizer,
            data=plan,
            syncer_shards=config.syncer_shards,
        )

    def extend(self, learner_id: int, hello: Hello) -> bool:
        """Increase ``total_steps`` if a learner needs more steps for its own epochs, and return whether it does.

        The first learner does when ``auto_find_batch_size`` runs out of memory, and another one if its site has more
        data. ``total_steps`` is never decreased, because a relaunched learner starts with its original batch size.
        """
        assert self.config.total_steps is not None
        if self.length.unit is not Unit.STEPS or not hello.steps_from_epochs:
            return False
        own_steps = hello.total_steps or 0
        if learner_id == self.learner_id:
            needs_more = own_steps > self.config.total_steps
        else:
            # A length that the user has lowered stays.
            longest = max([self.config.total_steps, *self.earlier_lengths])
            needs_more = hello.has_own_data and own_steps > (1 + LENGTH_TOLERANCE) * longest
        if not needs_more:
            return False
        self.config = dataclasses.replace(self.config, total_steps=hello.total_steps)
        return True


def _stored_layout(config: SyncerConfig, hello: StoredHello) -> FragmentLayout:
    shapes = dict(hello.shapes)
    return FragmentLayout.build(shapes, config.num_fragments, adapters=hello.adapters, additions=hello.additions)


def layout_of(
    config: SyncerConfig, shapes: Mapping[str, Sequence[int]], adapters: Sequence[str] = (), size_factor: float = 1.0
) -> FragmentLayout:
    """Split a model into fragments. The default fragment count is adjusted for small and very large models.

    Raises ``ConfigError`` if an explicit ``num_fragments`` is too large.
    """
    num_fragments = config.num_fragments
    if config.is_automatic("num_fragments"):
        if config.preset != "paper":
            num_parameters = round(size_factor * sum(math.prod(shape) for shape in shapes.values()))
            num_fragments = min(num_fragments, num_parameters // _MIN_FRAGMENT_PARAMETERS)
            num_small = min(num_parameters // _MIN_SMALL_FRAGMENT_PARAMETERS, _MAX_SMALL_FRAGMENTS)
            num_fragments = max(num_fragments, num_small)
        num_needed = max(config.syncer_shards, min_num_fragments(shapes.values(), size_factor))
        num_fragments = min(max(num_fragments, num_needed), most_fragments(shapes))
    return FragmentLayout.build(shapes, num_fragments, adapters=adapters)
