"""Draws the settings, speeds and data of a run from a seed."""

import math
import random
from dataclasses import dataclass, replace
from typing import Any, Literal

from fault_simulation.network import Quality
from fault_simulation.problem import NUM_WEIGHTS

BATCH_SIZE = 2
LONG_RUN_STEPS = 60
SECOND_CORPUS = 10_000  # its first example
NUM_MARKS = 1024  # A seed that needs more is repeated once with twice as many.
OUT_OF_MARKS = "the run does not end, although its learners keep training"
DEFAULTS = {"on_arrival": "carry", "min_quorum": 1}  # which the checks read, but the syncer is not given
# test_simulation.py repeats these seeds for bugs in which learners return with their ids and checkpoints.
_SEEDS_WITHOUT_REPLACEMENTS = (30323, 30943, 5000373, 8000015, 8000278, 9000128, 9000294, 11000498)
# Few random schedules show what happens if a run mixes the model and the data position of two learners.
SEEDS_WITH_LOST_UPLOAD = (3004, 3005, 3009, 3400)


@dataclass(frozen=True, kw_only=True, eq=False)
class Scenario:
    """A run before any fault."""

    step_seconds: float  # of the fastest learners
    num_learners: int
    num_steps: int  # roughly, if the length is set in epochs
    num_epochs: int | None
    data: Literal["table", "stream", "files", "mixture", "own"]  # the syncer distributes all but the last kind
    file_sizes: tuple[int, ...]
    bad_example: int | None  # raises an error when it is collated
    unreadable_example: int | None  # its file is damaged from there on
    save_steps: int  # between the checkpoints of a learner
    has_mirror: bool
    tape_part_bytes: int
    links: Quality
    settings: dict[str, Any]  # of the syncer
    num_marks: int = NUM_MARKS  # in a fragment, and thus the most steps that a simulation can take
    stands_for: int = 0  # the number of parameters on an accelerator whose limits the learners have
    rate_factor: float = 0.5  # for `problem`; at 1, an ordinary boosted merge of a whole interval overshoots
    divides_steps: bool = False  # the scripts accumulate gradients, so that learners can take a part of a step
    counts_own_steps: bool = False  # each script counts the epochs of its own shard, which take `num_steps`
    loses_upload: bool = False  # the only fault is `lose_run_and_upload`
    is_calm: bool = False  # nothing fails: learners only come, go and slow down, and the run is stopped
    restores_other_rates: bool = False  # the checkpoints of each site hold another learning rate and weight decay
    has_second_corpus: bool = False  # site 1 has a dataset of its own
    replacement_chance: float = 0.0  # that a learner restarts with a new id and an empty disk
    rejection_chance: float = 0.0  # that the syncer rejects a sound update of a departing learner
    ideal_loss: float | None = None  # The scripts' metric is the distance from this, so it worsens as training goes on.
    samples_eval_set: bool = False  # Each process names another evaluation set.
    evaluates_locally: bool = False  # The scripts also score their local models, whenever they save.
    selects_best: bool = True  # Otherwise the scripts have no metric, and their held-out loss worsens in the same way.
    nan_chance: float = 0.0  # of each evaluation

    def held_out(self, loss: float) -> float:
        """Return the loss that an evaluation finds for a model with this training loss."""
        return loss if self.selects_best else 1 + abs(loss - self.ideal_loss)

    @property
    def fragment_size(self) -> int:
        return self.num_marks + NUM_WEIGHTS

    @property
    def has_bad_data(self) -> bool:
        return self.bad_example is not None or self.unreadable_example is not None

    @property
    def accumulation(self) -> int:
        """The batches in a step of `BATCH_SIZE` examples, which the learners of a recipe can divide."""
        return BATCH_SIZE if self.divides_steps and not self.has_bad_data else 1

    @property
    def num_examples(self) -> int:
        return sum(self.file_sizes)


def log_uniform(rng: random.Random, low: float, high: float) -> float:
    return float(f"{math.exp(rng.uniform(math.log(low), math.log(high))):.3g}")


def uses_defaults(seed: int) -> bool:
    """Return whether a seed starts several learners, with no setting of the algorithm or the links."""
    return seed % 5 < 3


def draw_scenario(seed: int) -> Scenario:
    rng = random.Random(f"{seed} scenario")
    is_calm = seed % 3 == 0
    step_seconds = log_uniform(rng, 0.05, 120.0)
    num_learners = rng.choice([2, 2, 2, 2, 3, 3, 4, 5] if uses_defaults(seed) else [1, 1, 1, 2, 2, 3])
    num_steps = rng.choice([*range(16, 30), LONG_RUN_STEPS, LONG_RUN_STEPS])
    unit = rng.choice(["steps", "epochs", "epochs", "tokens", "tokens"] + ([] if is_calm else 3 * ["steps"]))
    data = "table" if unit == "epochs" else rng.choice(["table", "files", "files", "mixture", "stream", "own"])
    num_epochs = rng.choice([1, 1, 2]) if unit == "epochs" else None
    has_bad_example = not is_calm and data != "own" and rng.random() < 0.2
    settings = _draw_settings(rng, step_seconds, num_learners)
    if not uses_defaults(seed):
        settings |= _draw_algorithm(rng, num_learners)
    settings["max_skipped_fraction"] = 1.0  # These corpora are so small that any bad data would stop the run.
    if unit == "tokens":
        settings["total_tokens"] = num_steps * num_learners * BATCH_SIZE
    # Two seeds in seven have learners whose combined batch is larger or smaller than that of their recipe.
    other_recipe = {1: max(num_learners // 2, 1), 4: 2}.get(seed % 7)
    settings["recipe_learners"] = other_recipe or num_learners
    counts_own_steps = unit == "steps" and seed % 7 in (0, 2, 5)
    if counts_own_steps:
        data, has_bad_example = "own", False
    if settings["min_quorum"] == 1 and rng.random() < 0.3:
        del settings["expected_learners"]
    num_examples = num_steps * num_learners * BATCH_SIZE / (num_epochs or rng.choice([0.3, 0.3, 1.5]))
    shares = [rng.choice([1, 1, 5]) for _ in range(rng.choice([2, 4, 12]) if data in ("files", "mixture") else 1)]
    loses_upload = seed in SEEDS_WITH_LOST_UPLOAD
    return Scenario(
        step_seconds=step_seconds,
        num_learners=num_learners,
        num_steps=num_steps,
        num_epochs=num_epochs,
        data=data,
        file_sizes=tuple(max(round(num_examples * share / sum(shares)), 9) for share in shares),
        bad_example=rng.randrange(16) if has_bad_example else None,
        unreadable_example=8 if not is_calm and data == "files" and rng.random() < 0.3 else None,
        save_steps=rng.randint(4, 12),
        has_mirror=not is_calm and rng.random() < 0.5 and not loses_upload,  # A mirror would restore the run.
        tape_part_bytes=rng.choice([20_000, 1 << 30, 1 << 30]),
        links=Quality(
            latency_seconds=log_uniform(rng, 0.001, min(step_seconds, 0.3)),
            bytes_per_second=round(4 * NUM_MARKS / step_seconds * log_uniform(rng, 0.3, 100.0)),
            break_chance=0.0 if is_calm else rng.choice([0.0, 0.0, 0.002, 0.01]),
            redial_seconds=min(max(step_seconds / 4, 0.2), 5.0),
        ),
        settings={name: value for name, value in settings.items() if value is not None},
        stands_for=_draw_size(seed),
        divides_steps=other_recipe is not None,
        counts_own_steps=counts_own_steps,
        loses_upload=loses_upload,
        is_calm=is_calm,
        restores_other_rates=rng.random() < 0.5,
        has_second_corpus=data == "table" and not has_bad_example and rng.random() < 0.25,
        replacement_chance=0.0 if seed in _SEEDS_WITHOUT_REPLACEMENTS else rng.choice([0.0, 0.5, 0.5, 1.0]),
        rejection_chance=0.0 if seed in _SEEDS_WITHOUT_REPLACEMENTS else _draw_rejection_chance(seed),
        **(_draw_selection(seed) if settings["eval_every"] and seed not in _SEEDS_WITHOUT_REPLACEMENTS else {}),
    )


def with_more_marks(scenario: Scenario) -> Scenario:
    """Double the model, and the bandwidth with it."""
    links = scenario.links._replace(bytes_per_second=2 * scenario.links.bytes_per_second)
    return replace(scenario, num_marks=2 * NUM_MARKS, links=links)


def _draw_selection(seed: int) -> dict[str, Any]:
    rng = random.Random(f"{seed} selection")
    return {
        "ideal_loss": rng.choice([2.0, 2.0, 1.5, 1.0]),
        "samples_eval_set": rng.random() < 0.3,
        "evaluates_locally": rng.random() < 0.3,
        "selects_best": rng.random() < 0.6,
        "nan_chance": rng.choice([0.0, 0.3]),
    }


def _draw_rejection_chance(seed: int) -> float:
    return random.Random(f"{seed} rejections").choice([0.0, 0.0, 0.0, 0.5, 1.0])


def _draw_size(seed: int) -> int:
    """Give four seeds in eleven a real size. They keep their few fragments, because each costs CPU time."""
    return round(log_uniform(random.Random(f"{seed} size"), 150e6, 8e9)) if seed % 11 < 4 else 0


def _draw_settings(rng: random.Random, step_seconds: float, num_learners: int) -> dict[str, Any]:
    interval_seconds = max(step_seconds, 0.5)
    return DEFAULTS | {
        "expected_learners": num_learners,
        "num_fragments": rng.choice([1, 1, 2]),  # a real model gets several because of its size
        "syncer_shards": 1,
        "eval_every": rng.choice([None, None, 9]),
        "save_every": rng.choice([None, None, 10]),
        "checkpoint_every_seconds": round(interval_seconds * rng.choice([10, 25, 1000])),
        "keep_checkpoints": rng.choice([1, 3, 3]),
        "mirror_every_seconds": round(interval_seconds * rng.choice([10, 25])),
        "rollback_window_seconds": round(interval_seconds * rng.choice([0, 20])),
    }


def _draw_algorithm(rng: random.Random, num_learners: int) -> dict[str, Any]:
    num_fragments = rng.choice([1, 2, 2, 2, 3])
    return {
        "num_fragments": num_fragments,
        "syncer_shards": rng.choice([1, min(2, num_fragments), num_fragments]),
        "sync_every": rng.choice([*range(3, 9), None]),
        "min_quorum": rng.choice([1, 1, num_learners]),
        "wire_format": rng.choice(["fp32", "bf16", "int8", "int4", None, None]),
        "on_arrival": rng.choice(["carry"] * 4 + ["overwrite"]),
        "merge": rng.choice([None, "average"]),
        "max_grace_seconds": rng.choice([None, None, 0.0]),
    }
