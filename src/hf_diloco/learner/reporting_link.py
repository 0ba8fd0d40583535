"""Carries a script's own evaluations, and its amendment of the final model, to the syncer.

Trainer evaluates for the last time after its learner has received the final model and left the run. That evaluation is
often the best one, so the connection stays open for it. The learner takes no further part in the protocol meanwhile.
The connection also stays open for what the last callbacks write into the model, and for a script that ends with the
run's best model to download or upload it. A learner that stops early, is stopped or is preempted can only upload.
One that has finished repeats its last report and its offer on each new connection, until the syncer has confirmed them.
"""

import logging
import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from hf_diloco import timebase as time
from hf_diloco.core.packing import pack_tensors
from hf_diloco.links.base import LearnerLink, LinkDown, LinkEvent, LinkUp, Received
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.last_upload import amendment_parts
from hf_diloco.protocol.messages.script_results import RECONNECT_SECONDS

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.1


def _in_order() -> Tensor:
    """Return an empty payload, with which a message cannot overtake earlier ones."""
    return torch.empty(0, dtype=torch.uint8, device="cpu")


class ReportingLink:
    """A ``LearnerLink`` that repeats the latest report on each connection, and stays open for the last one.

    Attributes:
        expects_last_evaluation: Whether the script will evaluate the final model.
        expects_amendment: Whether :meth:`amend` will be called once the learner has finished.
        outlives_learner: Whether the last evaluation may follow the end of the training.
        incarnation: The number of the latest syncer that has welcomed the learner.
        best_model: The best model of the run, as last announced by the syncer.
    """

    def __init__(self, link: LearnerLink) -> None:
        self.expects_last_evaluation = False
        self.expects_amendment = False
        self.outlives_learner = False
        self.incarnation = 0
        self.best_model: ms.BestModel | None = None
        self._link = link
        self._report: ms.ScriptEvaluated | None = None
        self._evaluation: ms.EvaluationBegins | None = None  # Its score is still to come.
        self._unfrozen: ms.Unfrozen | None = None
        self._first_syncer = 0
        self._release: ms.Released | None = None  # on the current connection
        self._is_up = False
        self._has_failed = False  # The link does not reconnect.
        self._stays_open = False
        self._is_preempted = False
        self._drain_seconds = 0.0

    @property
    def _has_final_model(self) -> bool:
        return self._release is not None and self._release.is_final

    @property
    def owes_best(self) -> bool:
        """Whether the learner has left before the end of the run, and the syncer waits for its best model."""
        return self._is_preempted and self._stays_open

    def _has_only_best(self) -> bool:
        """Return whether the script's best checkpoint may be the result of the run, and the syncer may lack it."""
        own = self._report.best if self._report and self._report.loads_best else None
        if own is None or own.value is None:
            return False
        cost, best = -own.value if own.greater_is_better else own.value, self.best_model
        return best is None or cost < best.cost or (cost == best.cost and not best.is_exact)

    @property
    def lacks_last_score(self) -> bool:
        """Whether the run needed the score of its final model when it released the learner."""
        return self._release is not None and self._release.lacks_last_score

    def await_final_loss(self, owner: object) -> None:
        """Stay open after the training until the final loss is reported, ``owner`` is deleted or the process exits."""
        if not self.outlives_learner:
            self.outlives_learner = self.expects_last_evaluation = True
            weakref.finalize(owner, self.end)

    def begin_last_evaluation(self) -> None:
        """Tell the syncer that the script does evaluate the final model, so that it waits for the result."""
        if self._stays_open:
            self._link.send(ms.Alive(begins_evaluation=True))

    def report(self, report: ms.ScriptEvaluated) -> None:
        """Send a report without waiting. During an outage, only the latest one is kept."""
        self._report = replace(report, first_syncer=self._first_syncer)
        self.send(self._report)
        if report.latest is not None and report.latest.model == "final" and not report.loads_best:
            self.expects_last_evaluation = False
            if not self.expects_amendment:
                self.end()

    def report_unfrozen(self, names: Iterable[str]) -> None:
        """Send the names of the parameters that the script has unfrozen. They are repeated on each connection."""
        self._unfrozen = ms.Unfrozen(names=tuple(names))
        self._link.send(self._unfrozen)

    def amend(self, values: Mapping[str, Tensor], interrupted: Callable[[], bool]) -> bool:
        """Upload changed tensors after the goodbye, and return whether they are saved. Without any, do not wait."""
        is_saved, nothing = True, _in_order()
        if values:
            logger.info(
                "The last callbacks have changed %d tensors. Waiting until all learners have finished and "
                "the syncer has saved the change. Press Ctrl-C to stop waiting.",
                len(values),
            )
            parts = amendment_parts(values)
            has_arrived = all(self._deliver(message, pack_tensors(part), interrupted) for message, part in parts)
            is_saved = has_arrived and self._deliver(ms.Amended(), nothing, interrupted)
        elif self._stays_open:
            self._link.send(ms.Amended(), nothing)
        self.expects_amendment = False
        if not self.expects_last_evaluation:
            self.end()
        return is_saved

    def _deliver(self, message: ms.Message, payload: Tensor, interrupted: Callable[[], bool]) -> bool:
        """Send one part and wait for its receipt."""
        return self._ask(message, payload, ms.AuxiliaryReceived, interrupted) is not None

    def offer_best(
        self, score: ms.Score | None, interrupted: Callable[[], bool], *, ends_selection: bool = False
    ) -> tuple[str, ...]:
        """Offer the model of ``score``, and return the names of the tensors that the syncer wants.

        Afterwards, the syncer has stored the last report and :attr:`best_model` is current, unless the syncer has been
        unreachable for ``RECONNECT_SECONDS``.
        """
        offer = ms.OfferBest(score=score, ends_selection=ends_selection)
        while self._stays_open and self._reconnect(interrupted):
            answer = self._ask(offer, _in_order(), ms.BestWanted, interrupted)
            if answer is not None and isinstance(answer.message, ms.BestWanted):
                return answer.message.names
            if interrupted():
                break
        return ()

    def _reconnect(self, interrupted: Callable[[], bool]) -> bool:
        """Wait for a connection, and return whether there is one."""
        if self._is_up or self._is_preempted:
            return self._is_up
        logger.info("Waiting up to %g s for the syncer, to confirm the last evaluation.", RECONNECT_SECONDS)
        deadline = time.monotonic() + RECONNECT_SECONDS
        while not (self._is_up or self._has_failed or interrupted()) and time.monotonic() < deadline:
            if isinstance(event := self.receive(_POLL_SECONDS), Received):
                event.release()
        return self._is_up

    def upload_best(self, values: Mapping[str, Tensor], interrupted: Callable[[], bool]) -> bool | None:
        """Send some wanted tensors. Return whether the syncer has stored them, or None if it has not answered."""
        answer = self._ask(ms.BestTensors(), pack_tensors(values), ms.BestReceived, interrupted)
        return None if answer is None else answer.message == ms.BestReceived(is_stored=True)

    def download_best(self, digest: str, interrupted: Callable[[], bool], fragment_index: int | None) -> Tensor | None:
        """Return the payload of a ``BestPart``, or None if it does not arrive."""
        request = ms.NeedBestPart(digest=digest, fragment_index=fragment_index)
        answer = self._ask(request, _in_order(), ms.BestPart, interrupted)
        return None if answer is None else answer.payload

    def _ask(
        self, message: ms.Message, payload: Tensor, answer: type[ms.Message], interrupted: Callable[[], bool]
    ) -> Received | None:
        """Send a message and return a copy of its answer. The threads of the exchange have ended, so none takes it."""
        if not (self._stays_open and self._is_up):
            return None
        self._link.send(message, payload)
        while self._is_up:
            event = self.receive(_POLL_SECONDS)
            if isinstance(event, Received):
                content = None if event.payload is None else event.payload.clone()
                event.release()
                if isinstance(event.message, answer):
                    return Received(event.learner_id, event.message, content)
            elif interrupted():
                break
        return None

    def end(self) -> None:
        """Close a connection that has stayed open after the goodbye. Safe to call more than once."""
        if self._stays_open:
            self._stays_open = self.expects_last_evaluation = False
            self._link.close(drain_seconds=self._drain_seconds)

    def open(self) -> None:
        self._link.open()

    def send(self, message: ms.Message, payload: Tensor | None = None) -> None:
        if isinstance(message, ms.EvaluationBegins):
            self._evaluation = message
        elif isinstance(message, ms.ScriptEvaluated | ms.Evaluated):
            self._evaluation = None
        elif isinstance(message, ms.Goodbye) and message.for_good and self._has_final_model:
            self._stays_open = self.expects_last_evaluation or self.expects_amendment
            message = replace(message, will_evaluate=self.expects_last_evaluation, will_amend=self.expects_amendment)
            message = replace(message, may_skip_evaluation=self.outlives_learner)
        elif isinstance(message, ms.Goodbye) and message.preempted and self._is_up and self._has_only_best():
            self._stays_open = self._is_preempted = True
            message = replace(message, will_evaluate=True)
        elif isinstance(message, ms.Goodbye) and self._release and self._report and self._report.loads_best:
            self._stays_open = message.for_good
            message = replace(message, will_evaluate=message.for_good)
        self._link.send(message, payload)

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        event = self._link.receive(timeout_seconds)
        match event:
            case Received(message=ms.Welcome() as welcome):
                self.incarnation = welcome.incarnation
                self._first_syncer = self._first_syncer or welcome.incarnation
                for report in (self._report, self._evaluation, self._unfrozen):
                    if report is not None:
                        self._link.send(report)
            case Received(message=ms.BestModel() as best_model):
                self.best_model = best_model
            case Received(message=ms.Released() as release):
                self._release = release
            case LinkUp():
                self._is_up = True
                if self._stays_open and self._report is not None:  # No welcome follows a goodbye.
                    self._link.send(self._report)
            case LinkDown():
                self._release, self._is_up, self._has_failed = None, False, event.fatal is not None
        return event

    def queued_bytes(self) -> int:
        return self._link.queued_bytes()

    def last_error(self) -> str | None:
        return self._link.last_error()

    def close(self, *, drain_seconds: float = 0.0) -> None:
        self._drain_seconds = drain_seconds
        if not self._stays_open:
            self._link.close(drain_seconds=drain_seconds)
