"""Coordinates the checkpoints of all syncer shards, and waits for room on the disk when the run needs one."""

import contextlib
import math
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from torch import Tensor

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage import events
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.checkpoint import checkpoints_by_step, delete_checkpoint, load_checkpoint, load_tensors
from hf_diloco.storage.evaluated import keep_evaluated, stored_in
from hf_diloco.storage.files import RETRY_SECONDS, NotWrittenError, lacks_room
from hf_diloco.storage.fragment_files import RemoteFragment, fragment_path
from hf_diloco.storage.global_model.published import PublishedTensors
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.mirror.background import Mirror
from hf_diloco.storage.saved_run import Facts
from hf_diloco.storage.saver import Saver
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.history.pending_writes import PendingWrites, Wait, Write
from hf_diloco.syncer.history.spike_watch import SpikeWatch
from hf_diloco.syncer.shards.remote import RemoteShards

_POLL_SECONDS = 0.05  # for the thread that writes a checkpoint


class Checkpointer:
    """Coordinates checkpointing across all syncer shards. Must only be used from the event loop thread.

    ``wait`` processes shard messages until a condition is true, and starts no merge meanwhile.
    """

    def __init__(
        self,
        saver: Saver,
        shards: RemoteShards,
        state: GlobalState,
        tape: Tape,
        facts: Callable[[], Facts],
        mirror: Mirror,
        *,
        spikes: SpikeWatch,
        catalog: Catalog,
        pending: PendingWrites,
        wait: Wait,
    ) -> None:
        self._pending = pending
        self._spikes = spikes
        self._catalog = catalog
        self._wait = wait
        self._directory = saver.directory
        self._saver = saver
        self._shards = shards
        self._state = state
        self._tape = tape
        self._facts = facts
        self._coverage: tuple[Coverage, ...] = ()  # of the checkpoint in progress
        self._mirror = mirror
        self._is_for_mirror = False  # the checkpoint in progress
        self._began_at = 0.0  # of the latest checkpoint
        self._retry_at = -math.inf  # for an evaluated model

    @property
    def _is_busy(self) -> bool:
        return self._saver.is_writing or self._shards.is_saving

    def wake_at(self, now: float, *, may_begin: bool) -> float:
        """Return the time at which :meth:`poll` or :meth:`begin_if_due` should next be called."""
        if self._is_busy:
            return now + _POLL_SECONDS
        return self._saver.due_at if may_begin and not self._pending.pauses_merges else math.inf

    def begin(self, *, is_for_mirror: bool = False) -> None:
        """Start a background checkpoint. One for the mirror or for an evaluation gets all shards' fragments."""
        self._began_at = time.monotonic()
        facts = self._flushed_facts()
        self._coverage = facts.coverage
        self._is_for_mirror = is_for_mirror
        is_hourly = self._saver.is_hourly_due and (self._shards.all_serving or self._shards.checkpoint is None)
        remote = self._shards.save(
            self._state,
            facts,
            collect=is_for_mirror or bool(facts.written_for),
            is_hourly=is_hourly,
            spike_steps=self._saver.spike_steps,
        )
        self._saver.begin(facts, remote.result, is_hourly=is_hourly)

    def begin_if_due(self, now: float) -> None:
        """Start a background checkpoint if the schedule or the catalog asks for one, and none is in progress."""
        self._saver.evaluated = self._catalog.wanted
        if self._is_busy:
            return
        self._poll_spikes(now)
        if not self._shards.all_serving:
            self._catalog.postpone()
        if self._pending.pauses_merges:
            if Write.JOURNAL not in self._pending and now >= self._retry_at:
                self.begin()
            return
        is_for_mirror = self._shards.all_serving and self._mirror.reserve(now)
        is_evaluated = self._is_wanted and now >= max(self._saver.next_evaluated_at, self._retry_at)
        is_scheduled = self._saver.is_due(now, self._catalog.scale, shards_have_room=self._shards.all_have_room)
        if is_for_mirror or is_evaluated or is_scheduled:
            self.begin(is_for_mirror=is_for_mirror)

    @property
    def _is_wanted(self) -> bool:
        return self._shards.all_serving and bool(self._catalog.due)

    def _poll_spikes(self, now: float) -> None:
        self._spikes.poll(now)
        # The mirror's newest copy may already be damaged, so it needs the chosen checkpoint soon.
        if set(self._spikes.kept_steps) - set(self._saver.spike_steps):
            self._mirror.request_upload()
        self._saver.spike_steps = self._spikes.kept_steps

    def poll(self) -> bool:
        """Return whether a background checkpoint has completed.

        If it lacked room, pause the merges while the catalog needs one. Raise ``DiLoCoError`` for other failures.
        """
        try:
            has_completed = self._take_result()
        except NotWrittenError as error:
            now = time.monotonic()
            self._retry_at = now + max(RETRY_SECONDS, now - self._began_at)
            if self._is_wanted and lacks_room(error):
                self._pending.update(Write.EVALUATED, error)
                return False
            self._pending.update(Write.EVALUATED, None)
            self._tape.make_room(error)
            if self._is_wanted:
                self._catalog.postpone()
            raise
        if has_completed or not self._is_wanted:  # A missing shard must not hold up the others.
            self._pending.update(Write.EVALUATED, None)
        return has_completed

    def _take_result(self) -> bool:
        try:
            path = self._saver.result()
        except DiLoCoError:
            self._catalog.end_checkpoint(stored_in(self._directory))
            raise
        if path is None:
            return False
        self._record(path, self._coverage, durable=False)
        if self._saver.is_evaluated and self._is_wanted and (error := self._shards.save_error):
            raise error
        if self._is_for_mirror:
            self._mirror.upload(path)
        return True

    def collect(self) -> dict[int, RemoteFragment] | None:
        """Wait for the background checkpoint to finish, then download the fragments of the other shards.

        Must not be called during a merge. Returns ``None`` if the syncer is stopped while a shard is missing.

        Raises:
            AbandonedWriteError: A shard cannot write its fragments, or they cannot be stored here.
        """
        shards = self._shards
        self._wait(lambda: not shards.is_saving)
        with contextlib.suppress(DiLoCoError):  # the next checkpoint supersedes it
            shards.checkpoint = self._saver.result(wait=True) or shards.checkpoint
        self._poll_spikes(time.monotonic())
        return self._pending.retry(Write.CHECKPOINT, self._collect_from_shards, self._wait)

    def _collect_from_shards(self) -> dict[int, RemoteFragment] | None:
        shards, tape = self._shards, self._tape
        while True:
            self._wait(lambda: shards.all_serving or tape.stopping.is_set() or tape.gives_up())
            if not shards.all_serving:
                tape.warn(
                    "No model was exported, because a syncer shard is missing. All published merges are on disk: "
                    "resume the run with the same --syncer-shards."
                )
                self._pending.update(Write.EVALUATED, None)
                return None
            collected = shards.save(self._state, self._facts(), collect=True, spike_steps=self._saver.spike_steps)
            self._wait(collected.done)
            if all(fragment.path for fragment in collected.result().values()):
                return collected.result()
            if shards.save_error is not None:
                raise shards.save_error

    def latest_step(self) -> int:
        """Return the step of the latest checkpoint, or 0 if there is none."""
        path = self._shards.checkpoint
        return 0 if path is None else max(checkpoints_by_step(path.parent), default=0)

    def write_complete(self, remote: dict[int, RemoteFragment], scale: StepScale) -> None:
        """Write a full-model checkpoint synchronously, using the remote fragments from :meth:`collect`.

        ``scale`` may rename a stored checkpoint, so the catalog takes it only when commands can read it from the disk.
        """
        self._catalog.end_checkpoint(stored_in(self._directory))
        facts = replace(self._flushed_facts(is_last=True), scale=scale)
        path = self._pending.retry(Write.CHECKPOINT, lambda: self._saver.write_now(facts, lambda: remote), self._wait)
        self._catalog.scale = scale
        self._pending.update(Write.EVALUATED, None)
        self._record(path, facts.coverage, durable=True)
        self._catalog.close()
        if facts.final:
            self._delete_damaged_results(path)
        self.delete_released()  # The export of the model needs room too.
        self._spikes.make_room()
        self._poll_spikes(time.monotonic())

    def _delete_damaged_results(self, latest: Path) -> None:
        """Verify the models that may become the run's result, while a learner can still upload a damaged one."""
        checked = {latest}
        while paths := self._selectable() - checked:
            checked |= paths
            for path in sorted(paths):
                try:
                    load_checkpoint(path)
                except DiLoCoError as error:
                    self._tape.warn(f"The checkpoint of a best model is damaged, and is deleted: {error}")
                    delete_checkpoint(path)
                    self._catalog.end_checkpoint(stored_in(self._directory))

    def _selectable(self) -> set[Path]:
        return {offer.checkpoint.path for offer in self._catalog.offers if offer.checkpoint and offer.score.loads_best}

    def delete_released(self) -> None:
        """Delete the models that the catalog has released. Call this only if no checkpoint follows to do so."""
        with contextlib.suppress(OSError):  # A model that cannot be linked stays where it is.
            keep_evaluated(self._directory, self._catalog.wanted)
        self._catalog.end_checkpoint(stored_in(self._directory))

    def published(self) -> PublishedTensors:
        """Return the global parameters by name. If the syncer is sharded, call :meth:`write_complete` first."""

        def read(index: int) -> Tensor:
            if index not in self._state.remote:
                return self._state.published[index]
            assert self._shards.checkpoint is not None
            return load_tensors(fragment_path(self._shards.checkpoint, index))["published"]

        return PublishedTensors(self._state.layout, read)

    def _flushed_facts(self, *, is_last: bool = False) -> Facts:
        """Return the metadata of a new checkpoint. A resume cannot replace the events that precede its tape offset."""
        self._tape.flush()
        written_for = self._catalog.begin_checkpoint(is_last=is_last)
        self._saver.evaluated = self._catalog.wanted
        return replace(self._facts(), scores=self._catalog.scores, written_for=written_for)

    def _record(self, path: Path, coverage: tuple[Coverage, ...], *, durable: bool) -> None:
        self._shards.checkpoint = path
        self._catalog.end_checkpoint(stored_in(self._directory), is_written=True)
        self._tape.record(events.Checkpoint(path=f"{path.parent.name}/{path.name}", coverage=coverage), durable=durable)
