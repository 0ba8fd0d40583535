"""Takes the best model from the learner that has saved it, if the syncer's own copy is only near it or is missing.

The syncer keeps the global model of the moment at which it hears of an evaluation. A merge may have come first, and a
learner that trains alone evaluates steps that are not merged yet. So, once a learner has left the run:

1. A learner whose script ends with its best checkpoint sends ``OfferBest``.
2. The syncer answers ``BestWanted`` with the names of the tensors that it needs, which may be none.
3. The learner sends them in ``BestTensors`` messages, each of which is answered by ``BestReceived``.

A learner thus sends at most one model when it finishes, is stopped or is preempted, and not each improvement. A part
that lacks room is answered when it is stored. The files stay in ``evaluated/``, so that a run that is resumed, opened
again, or extended without finding a better model, has the same result.
"""

import logging
from dataclasses import dataclass

import torch
from torch import Tensor

from hf_diloco import timebase as time
from hf_diloco.core.fragment_values import fragment_values
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.packing import pack_tensors
from hf_diloco.errors import DiLoCoError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.catalog.scores import ScriptScore
from hf_diloco.storage.files import RETRY_SECONDS, NotWrittenError, lacks_room
from hf_diloco.storage.global_model.auxiliary import of_model
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import Tape
from hf_diloco.storage.uploaded_model import UPLOADED, UploadedModel
from hf_diloco.syncer.history.pending_writes import PendingWrites, Write
from hf_diloco.syncer.status.offers import has_evaluated_weights

logger = logging.getLogger(__name__)


def upload_digest(score: ScriptScore) -> str:
    """Name an uploaded model, so that a download cannot continue with the one that replaces it."""
    return f"{UPLOADED} {score.stage} {score.cost}"


def _is_offered(entry: ScriptScore, score: ms.Score) -> bool:
    """Compare without the stage, which the syncer may have named differently. A checkpoint may not name its weights."""
    return entry.is_of(score._replace(stage=entry.stage, weights=score.weights or entry.weights))


@dataclass
class _Transfer:
    learner_id: int
    score: ScriptScore
    missing: set[str]
    unstored: dict[str, Tensor] | None = None  # This part waits for room.
    retry_at: float = 0.0


class BestUpload:
    """The syncer's side of ``ReportingLink.offer_best``."""

    def __init__(
        self,
        catalog: Catalog,
        model: InitialModel,
        layout: FragmentLayout,
        links: SyncerLinks,
        run: RunDirectory,
        tape: Tape,
        writes: PendingWrites,
    ) -> None:
        self._catalog = catalog
        self._model = model
        self._layout = layout
        self._links = links
        self._tape = tape
        self._writes = writes
        self._files = UploadedModel(run.evaluated / UPLOADED)
        self._transfer: _Transfer | None = None
        self._is_closed = False
        self.verify()

    def verify(self) -> None:
        """Give the catalog the stored model if it is intact. Otherwise, its learner is asked for it again."""
        try:
            score = self._files.verify()
            is_whole = self._files.tensors().keys() >= self._layout.shapes.keys()
        except DiLoCoError as error:
            self._tape.warn(f"The uploaded best model is damaged, and is not used: {error}")
            score, is_whole = None, False
        self._catalog.set_uploaded(score if is_whole else None)

    def take(self, learner_id: int, message: ms.Message, payload: Tensor | None) -> None:
        """Handle a message that follows a goodbye."""
        if isinstance(message, ms.OfferBest):
            self._links.send([learner_id], ms.BestWanted(names=self._begin(learner_id, message.score)))
        elif isinstance(message, ms.BestTensors):
            self._receive(learner_id, payload)
        elif isinstance(message, ms.NeedBestPart) and message.digest.startswith(UPLOADED):
            self._links.send([learner_id], ms.BestPart(), self._read_part(message))

    def is_from(self, learner_id: int) -> bool:
        """Return whether a learner is uploading its model."""
        return self._transfer is not None and self._transfer.learner_id == learner_id

    def forget(self, learner_id: int) -> None:
        """Give up the upload of a learner whose connection has ended."""
        if self.is_from(learner_id):
            self._give_up()

    def close(self) -> None:
        """Accept no more uploads, because the result is about to be written, and delete one that is not needed."""
        self._is_closed = True
        self._give_up()
        if not any(offer.is_uploaded for offer in self._catalog.offers):
            self._catalog.set_uploaded(None)
            self._files.delete()

    def _begin(self, learner_id: int, score: ms.Score | None) -> tuple[str, ...]:
        """Begin to take an offered model, and return the names of its tensors. Return none if it is not needed."""
        entries = self._catalog.scores.entries
        entry = next((one for one in entries if score is not None and _is_offered(one, score)), None)
        if entry is None or not self._is_needed(entry):
            return ()
        self._give_up()
        names = {*self._layout.shapes, *of_model(self._model.auxiliary.changed)}
        self._transfer = _Transfer(learner_id, entry, names)
        logger.info("[syncer] Learner %d uploads the best model, because the syncer has no exact copy.", learner_id)
        return tuple(sorted(names))

    def _is_needed(self, entry: ScriptScore) -> bool:
        scores = self._catalog.scores
        if self._is_closed or entry.stage not in [one.deciding_name(scores.recent) for one in scores.stages.values()]:
            return False
        if self._transfer is not None and self._transfer.score.cost <= entry.cost:
            return False
        offer = next(one for one in self._catalog.offers if one.score.contest == entry.contest)
        return entry.cost < offer.score.cost or (entry.cost == offer.score.cost and not has_evaluated_weights(offer))

    def _receive(self, learner_id: int, payload: Tensor | None) -> None:
        if self._transfer is None or not self.is_from(learner_id):
            self._links.send([learner_id], ms.BestReceived(is_stored=False))
            return
        try:
            self._transfer.unstored = self._model.auxiliary.unpack(payload, self._layout.shapes)
        except DiLoCoError as error:
            self._refuse(learner_id, error)
        self.poll()

    def poll(self) -> None:
        """Store the part that has arrived, and confirm it. If the disk is full, try again in a later call."""
        transfer, began_at = self._transfer, time.monotonic()
        if transfer is None or transfer.unstored is None or began_at < transfer.retry_at:
            return
        missing = transfer.missing - transfer.unstored.keys()
        try:
            self._files.add_part(transfer.unstored, None if missing else transfer.score)
        except NotWrittenError as error:
            if not lacks_room(error):
                self._refuse(transfer.learner_id, error)
                return
            transfer.retry_at = time.monotonic() + max(RETRY_SECONDS, time.monotonic() - began_at)
            self._writes.update(Write.UPLOAD, error)
            return
        self._writes.update(Write.UPLOAD, None)
        transfer.missing, transfer.unstored = missing, None
        if not missing:
            self._transfer = None
            self._catalog.set_uploaded(transfer.score)
        self._links.send([transfer.learner_id], ms.BestReceived(is_stored=True))

    def _refuse(self, learner_id: int, error: DiLoCoError) -> None:
        logger.warning("[syncer] The best model of learner %d cannot be stored: %s", learner_id, error)
        if self._transfer is not None:
            self._transfer.unstored = {}
        self._give_up()

    def _give_up(self) -> None:
        """End the transfer, if there is one, and answer a part that is not stored."""
        transfer, self._transfer = self._transfer, None
        if transfer is not None and transfer.unstored is not None:
            self._links.send([transfer.learner_id], ms.BestReceived(is_stored=False))
        self._writes.update(Write.UPLOAD, None)
        self._files.drop_arriving()

    def _read_part(self, request: ms.NeedBestPart) -> Tensor | None:
        """Return the payload of a ``BestPart``, or None if a better model is replacing the requested one."""
        if request.digest not in [upload_digest(offer.score) for offer in self._catalog.offers if offer.is_uploaded]:
            return None
        tensors = self._files.tensors()
        if request.fragment_index is None:
            return pack_tensors({name: value for name, value in tensors.items() if name not in self._layout.shapes})
        return fragment_values(self._layout.fragments[request.fragment_index], tensors).view(torch.uint8)
