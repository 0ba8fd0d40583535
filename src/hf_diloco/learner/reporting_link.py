"""Carries a script's own evaluations, and its amendment of the final model, to the syncer.

Trainer evaluates for the last time after its learner has received the final model and left the run. That evaluation is
often the best one, so the connection stays open for it. The learner takes no further part in the protocol meanwhile.
The connection also stays open for what the last callbacks write into the model, and for a script that ends with the
run's best model to download or upload it. A learner that stops early and leaves a run that goes on can only upload.
"""

import logging
import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from hf_diloco.core.packing import pack_tensors
from hf_diloco.links.base import LearnerLink, LinkDown, LinkEvent, Received
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.last_upload import amendment_parts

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
        self._unfrozen: ms.Unfrozen | None = None
        self._first_syncer = 0
        self._release: ms.Released | None = None  # on the current connection
        self._is_latecomer = False  # It was released before its first report, so no best model was announced to it.
        self._stays_open = False
        self._drain_seconds = 0.0

    @property
    def _has_final_model(self) -> bool:
        return self._release is not None and self._release.is_final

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
        self._is_latecomer |= self._has_final_model and self._report is None
        self._report = replace(report, first_syncer=self._first_syncer)
        self._link.send(self._report)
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

    def offer_best(self, score: ms.Score | None, interrupted: Callable[[], bool]) -> tuple[str, ...]:
        """Offer the model of ``score`` if the syncer may lack it, and return the names of the tensors that it wants.

        Afterwards, :attr:`best_model` is also known to a learner that has joined a finished run.
        """
        best, is_lacking = self.best_model, False
        if best is not None and score is not None and score.value is not None:
            cost = -score.value if score.greater_is_better else score.value
            is_lacking = cost < best.cost or (cost == best.cost and not best.is_exact)
        if not (is_lacking or self._is_latecomer):
            return ()
        answer = self._ask(ms.OfferBest(score=score), _in_order(), ms.BestWanted, interrupted)
        return answer.message.names if answer and isinstance(answer.message, ms.BestWanted) else ()

    def upload_best(self, values: Mapping[str, Tensor], interrupted: Callable[[], bool]) -> bool:
        """Send some of the tensors that the syncer wants, and return whether it has stored them."""
        answer = self._ask(ms.BestTensors(), pack_tensors(values), ms.BestReceived, interrupted)
        return answer is not None and answer.message == ms.BestReceived(is_stored=True)

    def download_best(self, digest: str, interrupted: Callable[[], bool], fragment_index: int | None) -> Tensor | None:
        """Return the payload of a ``BestPart``, or None if it does not arrive."""
        request = ms.NeedBestPart(digest=digest, fragment_index=fragment_index)
        answer = self._ask(request, _in_order(), ms.BestPart, interrupted)
        return None if answer is None else answer.payload

    def _ask(
        self, message: ms.Message, payload: Tensor, answer: type[ms.Message], interrupted: Callable[[], bool]
    ) -> Received | None:
        """Send a message and return a copy of its answer. The threads of the exchange have ended, so none takes it."""
        if not self._stays_open:
            return None
        self._link.send(message, payload)
        while self._release is not None:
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
        if isinstance(message, ms.Goodbye) and message.for_good and self._has_final_model:
            self._stays_open = self.expects_last_evaluation or self.expects_amendment
            message = replace(message, will_evaluate=self.expects_last_evaluation, will_amend=self.expects_amendment)
            message = replace(message, may_skip_evaluation=self.outlives_learner)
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
                for report in (self._report, self._unfrozen):
                    if report is not None:
                        self._link.send(report)
            case Received(message=ms.BestModel() as best_model):
                self.best_model = best_model
            case Received(message=ms.Released() as release):
                self._release = release
            case LinkDown():
                self._release = None
        return event

    def queued_bytes(self) -> int:
        return self._link.queued_bytes()

    def last_error(self) -> str | None:
        return self._link.last_error()

    def close(self, *, drain_seconds: float = 0.0) -> None:
        self._drain_seconds = drain_seconds
        if not self._stays_open:
            self._link.close(drain_seconds=drain_seconds)
