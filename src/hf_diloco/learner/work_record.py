"""Writes and reads the entry of a checkpoint that describes its unmerged steps. See ``protocol.saved_work``."""

import logging

import msgspec

from hf_diloco.data.leases.cursor import SavedRecords
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.model.stored import checksum
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.saved_work import SavedWork

logger = logging.getLogger(__name__)


class WorkRecord(msgspec.Struct, frozen=True):
    """The entry. It has a checksum and data only if its steps may be merged."""

    work: SavedWork
    checksum: int = 0  # of rank 0's part of the parameters, because a script may save on that rank alone
    data: SavedRecords | None = None

    @classmethod
    def create(cls, work: SavedWork, data: SavedRecords | None, parameters: ModelParameters | None) -> WorkRecord:
        """Describe a checkpoint that is saved now. Omit ``parameters`` if the model does not hold the local ones."""
        # A new process takes the run's values of the parameters that the run has yet to add, and so loses their steps.
        if parameters is None or not work.fragments or parameters.unfrozen_names:
            return cls(work._replace(fragments=()))
        num_records = data.first_record + len(data.records) if data else 0
        return cls(work._replace(num_data_records=num_records), _checksum(parameters), data)

    @classmethod
    def parse(cls, text: str) -> WorkRecord | None:
        """Return the entry with this text, or None if the checkpoint has no readable one."""
        try:
            return msgspec.json.decode(text, type=cls) if text else None
        except msgspec.DecodeError as error:
            logger.warning("The checkpoint's record of its unmerged steps cannot be read: %s", error)
            return None

    def text(self) -> str:
        """Return the entry as JSON."""
        return msgspec.json.encode(self).decode()

    def offer(self, parameters: ModelParameters, data: DataSpec | None) -> SavedWork:
        """Return what to tell the syncer, given the model and the data that the script has loaded.

        A script may restore its position but not its weights. Merging those would replace the run's model.
        """
        has_same_data = self.data is None or (data is not None and data.dataset == self.data.dataset)
        if self.work.fragments and has_same_data and _checksum(parameters) == self.checksum:
            return self.work
        return self.work._replace(fragments=())


def _checksum(parameters: ModelParameters) -> int:
    return sum(map(checksum, parameters.initially_trainable)) % 2**62
