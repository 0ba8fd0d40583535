"""The real coordinator of a run, with a tape and a journal that cost no time."""

import shutil
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.faults.detection import FaultDetector, Verdict
from hf_diloco.storage import events
from hf_diloco.storage.journal import Journal, Place
from hf_diloco.storage.mirror.background import Mirror
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.guarded_links import GuardedLinks
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.pump import EventPump
from hf_diloco.syncer.run import RunCoordinator
from hf_diloco.syncer.run_state import Host
from hf_diloco.syncer.shards.remote import RemoteShards

_CHECKPOINT_POLL_SECONDS = 0.001


class _CallbackTape(Tape):
    def __init__(self, record: Callable[..., object]) -> None:
        self.stopping = threading.Event()
        self.gives_up = self.stopping.is_set
        self.size_bytes = 0
        self._record = record

    def write(self, kind: str, *, durable: bool = False, **fields: Any) -> None:
        self._record(kind, **fields)

    def flush(self) -> None:
        pass


class _MemoryJournal(Journal):
    """Keeps the newest differences, up to ``max_bytes``."""

    def __init__(self, directory: Path, max_bytes: int) -> None:
        super().__init__(directory)
        self._max_bytes = max_bytes
        self._differences: dict[int, Tensor] = {}  # by offset
        self._end = 0

    def append(self, difference: Tensor) -> Place:
        offset = self._end
        self._differences[offset] = difference
        self._end += difference.numel()
        while (oldest := next(iter(self._differences))) < offset - self._max_bytes:
            del self._differences[oldest]
        return "", offset

    def read(self, place: Place, num_bytes: int) -> Tensor | None:
        return self._differences.get(place[1])


class _RecordingDetector(FaultDetector):
    verdicts: list[tuple[int, Verdict]]

    def classify(self, learner_id: int, *arguments: Any, **options: Any) -> Verdict | None:
        if verdict := super().classify(learner_id, *arguments, **options):
            self.verdicts.append((learner_id, verdict))
        return verdict


class VirtualSyncer(RunCoordinator):
    """A coordinator without shards or a mirror. It writes its first and last checkpoints to a temporary directory."""

    # This hook simulates the duration of a merge. It sets `merge_seconds`, and completes the merge by the callback.
    delay_merge: Callable[[events.Round, Callable[[], None]], None] | None = None

    def __init__(self, run_spec: RunSpec, links: SyncerLinks, record: Callable[..., object]) -> None:
        config = run_spec.config = replace(run_spec.config, syncer_shards=1, mirror=None)
        directory = RunDirectory(tempfile.mkdtemp(prefix="hf-diloco-virtual-"))
        weakref.finalize(self, shutil.rmtree, directory.path, ignore_errors=True)
        tape = _CallbackTape(record)
        links = GuardedLinks(links)
        pump = EventPump(links, RemoteShards(config, links, directory, tape), lambda: None)
        journal = _MemoryJournal(directory.journal, max_bytes=8 * run_spec.layout.num_parameters)
        resumption = Resumption(replace(config, total_steps=None), directory)
        host = Host(links, tape, directory, pump, Mirror(config, directory), resumption)
        super().__init__(run_spec, host, journal=journal)
        self.verdicts: list[tuple[int, Verdict]] = []
        detector = self.updates.detector = _RecordingDetector(config.num_fragments, config.sync_every)
        detector.verdicts = self.verdicts

    def finish_first_checkpoint(self, now: float) -> None:
        """Block until the initial model is on disk, if it has arrived. No virtual time passes meanwhile."""
        while self.initial_model.complete and not self.rounds.has_values:
            time.sleep(_CHECKPOINT_POLL_SECONDS)
            self.poll_checkpoints(now)

    def _on_committed(self, merges: Iterable[events.Round]) -> None:
        if self.delay_merge is None:
            super()._on_committed(merges)
            return
        for merge in merges:
            self.delay_merge(merge, partial(self._publish_merge, merge))

    def _publish_merge(self, merge: events.Round) -> None:
        super()._on_committed([merge])
        self._perform(())

    def _may_checkpoint(self) -> bool:
        return False

    def _send(self, action: ms.Send) -> None:
        if isinstance(action.message, ms.SendValues):  # all learners describe the same run, so any may begin it
            (self.supplier_id,) = action.learner_ids
        super()._send(action)
