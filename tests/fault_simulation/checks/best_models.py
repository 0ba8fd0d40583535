"""Records the best models that a run's status has named, and checks that no later status takes one back."""

import hashlib
import math
from collections.abc import Iterable
from typing import NamedTuple

from numpy.typing import NDArray

from fault_simulation.checks.applicability import Check, applies
from fault_simulation.scheduler import scheduler
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import run_at_step
from hf_diloco.storage.status_file import KeptModel, Status

_SHORTEST_INTERVAL_STEPS = 3  # A rollback may give up a checkpoint that is more than an interval from its model.


class Evaluated(NamedTuple):
    """A score that a script has measured, and its model."""

    cost: float
    weights: WeightsId
    bits: str


def bits_of(fragments: Iterable[NDArray]) -> str:
    return hashlib.sha256(b"".join(fragment.tobytes() for fragment in fragments)).hexdigest()


class Best(NamedTuple):
    """A best model as the status names it. Its kind is "metric" for the script's, and "loss" for ``--eval-every``."""

    kind: str
    stage: str
    cost: float
    kept: KeptModel | None

    def is_matched_by(self, other: Best) -> bool:
        """Return whether another model is better, or is the same one with a checkpoint that is at least as near."""
        if other.kind != self.kind or (self.stage and other.stage and other.stage != self.stage) or other.kept is None:
            return False
        if other.cost != self.cost:
            return other.cost < self.cost
        if self.kept.is_exact:
            return other.kept.is_exact
        return abs(other.kept.steps_ahead) <= abs(self.kept.steps_ahead)


def named_in(status: Status) -> list[Best]:
    selected = [
        Best("metric", one.stage, one.cost, status.kept_models.get(one.stage)) for one in status.script_results.selected
    ]
    return selected + [Best("loss", one.stage, one.loss, one.kept) for one in status.lowest_losses]


class Promises:
    """The best models that one run owes its user."""

    def __init__(self) -> None:
        self.owed: list[Best] = []
        self._earlier: list[tuple[float, list[Best]]] = []  # What was owed from each time on.

    def review(self, status: Status, directory: RunDirectory, evaluated: list[Evaluated]) -> None:
        """Check a status that the syncer writes, and hold the run to it from now on."""
        named = [best for best in named_in(status) if best.kept is not None]
        for owed in self.owed:
            applies(Check.BEST_MODEL)
            if not any(map(owed.is_matched_by, named)):
                scheduler.fail(f"best model: {owed} was released, and the status names {named}")
        for best in named:
            if best.kept.is_exact and best not in self.owed:
                _check_weights(best, directory, evaluated)
        if named != self.owed:
            self.owed = named
            self._earlier.append((scheduler.now, named))

    def check_files(self, directory: RunDirectory, evaluated: list[Evaluated]) -> None:
        """Check the checkpoints of a run that has ended."""
        for best in self.owed:
            _check_weights(best, directory, evaluated)

    def roll_back(self, outer_step: int, lowest_costs: dict[str, float]) -> None:
        """Release what the user gives up, including models that a better one has replaced since the last status."""

        def stays(best: Best) -> bool:
            is_settled = best.kept.is_exact or 0 <= best.kept.steps_ahead <= _SHORTEST_INTERVAL_STEPS
            return is_settled and best.kept.checkpoint_step <= outer_step and best.cost <= lowest_costs[best.kind]

        self.owed = list(filter(stays, self.owed))
        self._earlier = [(at, list(filter(stays, owed))) for at, owed in self._earlier]

    def lose_disks(self, mirrored_at: float = -math.inf) -> None:
        """Owe only what was owed when the last upload to the mirror began."""
        self.owed = next((owed for at, owed in reversed(self._earlier) if at < mirrored_at), [])
        self._earlier.append((scheduler.now, self.owed))


def _check_weights(best: Best, directory: RunDirectory, evaluated: list[Evaluated]) -> None:
    try:
        tensors = run_at_step(directory, best.kept.named_step, best.kept.digest).tensors()
    except DiLoCoError as error:
        scheduler.fail(f"best model: the checkpoint of {best} is gone: {error}")
        return
    bits = bits_of(tensor.numpy() for tensor in tensors.values())
    if best.kept.is_exact and not any((one.cost, one.bits) == (best.cost, bits) for one in evaluated):
        scheduler.fail(f"best model: no learner of this run has found the score of {best} for its checkpoint")
