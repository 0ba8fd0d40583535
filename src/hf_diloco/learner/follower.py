"""Learner logic for non-zero ranks, which execute the operations planned by rank 0."""

import json
from collections.abc import Callable
from typing import Any

from hf_diloco.errors import OtherRankError
from hf_diloco.learner.rank import Evaluator, Rank, never
from hf_diloco.learner.ranks.agreement import Control, Plan
from hf_diloco.protocol.learner.operations import OperationKind
from hf_diloco.protocol.message_json import from_wire


class Follower(Rank):
    """Learner implementation for non-zero ranks, which receive updates from rank 0 instead of from the syncer."""

    def join(self, *, interrupted: Callable[[], bool] = never) -> bool:
        """Wait for rank 0 to join the run, then receive the global parameters from rank 0."""
        self._interrupted = interrupted
        if self._follow() is Control.ABORT:
            return False
        summary = self._begin_auxiliary({})
        if json.loads(self._ranks.share(None)):
            self.optimizer_state.begin_midway(summary, self.global_step)
        return not self.interrupted

    def step(self, tokens: int, *, loss: float | None = None, steps: int = 1) -> bool:
        """Advance by one inner step and run the operations planned by rank 0. ``loss`` and ``steps`` are ignored."""
        self._watch_auxiliary()
        self.clock.step()
        self._scaling.schedule = self.schedule.after(1)
        self._ranks.pins_for = self._parameters.accelerator
        control = self._boundary(Plan(tokens=tokens))
        return control is not Control.STOP and self.has_next_step()

    def wait_for_data(self) -> bool:
        """Wait until rank 0 receives more data. Return False if training ends first."""
        return self._follow() is Control.DONE

    def merge_epochs(self, num_epochs: int) -> bool:
        """Wait with rank 0 until these epochs are merged. Return whether the global model was loaded."""
        self._follow()
        return self._end_drain()

    def has_next_step(self) -> bool:
        """Return whether the run has a step left, after any wait of rank 0 for the syncer's decision."""
        if self.position.expects_end and self._follow() is not Control.DONE:
            return False
        return self.position.has_step_left

    def catch_up(self) -> bool:
        """Adopt the progress that rank 0 has received since the last step, and return whether there was any."""
        return self._share_schedule(None)

    def metrics(self) -> dict[str, float]:
        """Return an empty dict, because only rank 0 logs metrics."""
        return {}

    def report_alive(self) -> None:
        """Do nothing, because only rank 0 is connected to the syncer."""

    def record_observed_step(self, num_by_hand: int, counts_by_itself: bool, count_varies: bool) -> None:
        """Do nothing, because only rank 0 is connected to the syncer."""

    def is_best(self, score: float) -> bool:
        """Return whether the evaluation score on rank 0 is the best of the run so far."""
        return self._ranks.any(False)

    def report_evaluation(self, loss: float | None, score: float | None) -> None:
        """Do nothing, because rank 0 reports evaluations."""

    def finish(
        self, *, interrupted: Callable[[], bool] = never, evaluate: Evaluator | None = None, is_early_stop: bool = False
    ) -> bool:
        """Wait for the run to end, receive the global parameters from rank 0, and return whether they are final."""
        self._interrupted = interrupted
        self._read_last_auxiliary()
        if self._follow() is Control.ABORT:
            return False
        self.restore()
        self._parameters.load_buffers(self._ranks.share(None))
        is_final = self._ranks.any(False)
        self._wait_for_goodbye(evaluate)
        return is_final

    def drain(self, reason: str, seconds: float, send_seconds: float = 0.0) -> bool:
        """Execute the operations planned by rank 0 while it waits for merges. Return whether they are complete."""
        self._follow()
        return self._end_drain()

    def leave(self, reason: str, *, evaluate: Evaluator | None = None, **leader_options: object) -> None:
        """Keep executing the operations planned by rank 0 until it has left the run."""
        self._read_last_auxiliary()

        # Rank 0 waits for the last merges, and then for the upload of the auxiliary state.
        self._follow()
        self._follow()
        self._wait_for_goodbye(evaluate)

    def _wait_for_goodbye(self, evaluate: Evaluator | None) -> None:
        if evaluate is not None and self._ranks.start_vote([False])()[0] and self._follow() is Control.DONE:
            evaluate()
        self._ranks.share(None)

    def _follow(self) -> Control:
        """Run the operations planned by rank 0 in a loop, until rank 0 signals success or failure."""
        self._ranks.pins_for = None  # payloads now arrive in bursts, and PyTorch never frees pinned memory
        control = Control.CONTINUE
        while control not in (Control.DONE, Control.ABORT):
            control = self._boundary(self._flush_plan())
        return control

    def _boundary(self, plan: Plan) -> Control:
        """Execute the operations of one step boundary, and return the signal of rank 0."""
        agreed = self._agree(plan)
        for operation in agreed.operations:
            if operation.kind is OperationKind.WELCOME:
                welcome: Any = from_wire(json.loads(self._ranks.share(None)))
                self._take_welcome(welcome)
            elif operation.kind is OperationKind.EXTEND:
                self._extend_layout()
            elif operation.kind is OperationKind.SUPPLY:
                self._supply()
            else:
                self._execute(operation)
        self._follow_schedule(agreed)
        if agreed.control is Control.FAILED:
            raise OtherRankError(
                f"Rank {self._ranks.rank} is stopping because rank 0 of learner {self.learner_id} failed. See the log "
                "of rank 0 for the cause."
            )
        return agreed.control

    def _supply(self) -> None:
        for fragment in self._fragments:
            self._parameters.read(fragment)
            self._ranks.barrier()
        for _ in self._parameters.auxiliary_values():
            pass
