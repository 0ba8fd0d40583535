"""Finds and reads the auxiliary state that training changes, on all ranks.

Every ``sync_every`` steps, the ranks start a vote on which tensors have changed and which of them rank 0 wants to send.
They read its result after the next step, so no step waits.
"""

import json
from collections.abc import Callable, Collection
from itertools import compress

from torch import Tensor

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.auxiliary.sender import AuxiliarySender
from hf_diloco.learner.model.changes import ChangeDetector
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.optimizer.state import OptimizerState
from hf_diloco.learner.ranks.agreement import Ranks
from hf_diloco.protocol.learner.auxiliary_budget import is_check_due


class AuxiliaryWatcher:
    """Finds and reads the tensors that change. All ranks must create it and call its methods together.

    Args:
        parameters: The model, after it has loaded the run's buffers and frozen parameters.
        ranks: The ranks of this learner.
        summary: The source of the optimizer's summary, if the optimizer has one.
        sender: Receives the values on rank 0.
    """

    def __init__(
        self,
        parameters: ModelParameters,
        ranks: Ranks,
        summary: OptimizerState | None = None,
        sender: AuxiliarySender | None = None,
    ) -> None:
        self._parameters = parameters
        self._ranks = ranks
        self._summary = summary
        self._sender = sender
        tensors = parameters.auxiliary_tensors()
        self._names: list[str] = json.loads(ranks.share(json.dumps(list(tensors)).encode()))
        if summary is not None:
            self._names.append(OPTIMIZER_SUMMARY)
        self._detector = ChangeDetector(tensors)
        self._initial_names = self._filled_names()
        self._num_steps = 0
        self._vote: Callable[[], list[bool]] = list

    def step(self, sync_every: int) -> None:
        """Count an inner step, and start the work that is due."""
        self._num_steps += 1
        is_due = is_check_due(self._num_steps, sync_every)
        if is_due:
            self._check_new_buffers()
        if chosen := self._finish_vote():
            read = self._start_reading(chosen)
            if self._sender is not None:
                self._sender.hold(read)
        if self._names and is_due:
            tensors = self._parameters.auxiliary_tensors()
            self._detector.check(tensors)
            wanted = self._sender.choose(tensors, self._detector.changed, self._summary_bytes) if self._sender else ()
            self._start_vote(wanted)

    def end(self) -> None:
        """Read all changed tensors, the running statistics and the summary after the last step. This call blocks."""
        tensors = self._parameters.auxiliary_tensors()
        self._finish_vote()
        self._detector.check(tensors, wait=True)
        self._detector.changed |= self._parameters.running() | self._parameters.changed_buffers()
        self._start_vote([OPTIMIZER_SUMMARY] if self._sender and self._num_steps and self._summary_bytes else ())
        read_summary = self._start_reading(self._finish_vote())
        values = read_summary() if self._sender else {}
        values |= self._parameters.read_whole(self._detector.changed)
        if self._sender is not None:
            # A refusal would now lose the last steps and the script's own save, so the run reports what it lacks.
            self._sender.hold_last(tensors, self._detector.changed, values, self._new_names())

    def _filled_names(self) -> set[str]:
        return {name for name, stored in self._parameters.run_tensors().items() if 0 not in stored.shape}

    def _new_names(self) -> set[str]:
        return self._filled_names() - self._initial_names

    def _check_new_buffers(self) -> None:
        """Refuse buffers that training creates or fills, as it does the observers of quantized training."""
        if new := self._new_names():
            raise UnsupportedError(
                f"The buffer {min(new)!r} was missing or empty when training started, so the run's model has no room "
                "for its values. Create it before training, for example by calling the model once, and start a new "
                "run. If it is a cache, register it with persistent=False."
            )

    @property
    def _summary_bytes(self) -> int:
        return 0 if self._summary is None else self._summary.num_bytes

    def _start_reading(self, names: Collection[str]) -> Callable[[], dict[str, Tensor]]:
        tensors = self._parameters.auxiliary_tensors()
        of_model = {name: tensors[name] for name in names if name in tensors}
        read_model = self._parameters.read_auxiliary(of_model) if of_model else dict
        if self._summary is None or OPTIMIZER_SUMMARY not in names:
            return read_model
        read_summary = self._summary.start_reading()

        def read() -> dict[str, Tensor]:
            values = read_model()
            if (summary := read_summary()) is not None:
                values[OPTIMIZER_SUMMARY] = summary
            return values

        return read

    def _start_vote(self, chosen: Collection[str]) -> None:
        if self._names:
            flags = [name in self._detector.changed for name in self._names] + [name in chosen for name in self._names]
            self._vote = self._ranks.start_vote(flags)

    def _finish_vote(self) -> list[str]:
        """Note what has changed on any rank, and return the names that rank 0 has chosen to send."""
        flags, self._vote = self._vote(), list
        self._detector.changed.update(compress(self._names, flags))
        return list(compress(self._names, flags[len(self._names) :]))
