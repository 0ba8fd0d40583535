"""Main loop of a non-coordinator syncer shard."""

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from functools import partial

from torch import Tensor

import hf_diloco
from hf_diloco.algorithm.kernels import check_environment
from hf_diloco.core.factories import require_registered
from hf_diloco.core.settings import SyncerConfig, config_to_dict
from hf_diloco.errors import ConfigError, DiLoCoError, LearnerRefusedError
from hf_diloco.links.base import LearnerLink, LinkDown, LinkEvent, LinkUp, Received, SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.link_meter import stamped
from hf_diloco.storage.checkpoint_schedule import free_bytes_for_long_journal
from hf_diloco.storage.files import free_bytes, lacks_room
from hf_diloco.storage.fragment_files import fragment_path, read_fragment
from hf_diloco.storage.global_model.copies import HeldCopies
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import Journal, replay_journal
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.spike_checkpoint import give_way_on_full_disk
from hf_diloco.syncer.shards.capacity import check_capacity
from hf_diloco.syncer.shards.owner import POLL_SECONDS, FragmentOwner
from hf_diloco.syncer.shards.storage import ShardCheckpoint, ShardStorage
from hf_diloco.syncer.shards.transfer import IN_ORDER, Download, read_chunk

logger = logging.getLogger(__name__)

_IDLE_SECONDS = 0.05
_WARN_EVERY_SECONDS = 30.0
_CLOSE_DRAIN_SECONDS = 2.0


@dataclass
class _Loaded:
    """In-memory shard state, discarded when the coordinator disconnects."""

    owner: FragmentOwner
    checkpoint: ShardCheckpoint  # the latest
    config: SyncerConfig
    is_serving: bool = False
    saving: Future[ShardCheckpoint] | None = None
    journal_error: Exception | None = None  # the last one that was reported


class ShardService:
    """Runs a syncer shard, which merges and serves a subset of the fragments under the control of the coordinator.

    If the connection to the coordinator is lost, the shard cannot determine which of its merges were committed. It
    therefore discards its in-memory state and restores it from disk after reconnecting, as it would after a crash.

    Args:
        shard_index: The index of this shard, from 1 to ``syncer_shards - 1``.
        directory: The directory for the shard's checkpoints and journal.
        coordinator: The connection to the coordinator. It is opened by :meth:`run`.
        listen: A callback that starts listening with the given timeout and returns the learner links and the endpoint.

    Raises:
        ConfigError: If the directory belongs to a coordinator or to another shard.
    """

    def __init__(
        self,
        shard_index: int,
        directory: RunDirectory,
        coordinator: LearnerLink,
        listen: Callable[[float], tuple[SyncerLinks, ms.ShardEndpoint]],
    ) -> None:
        check_environment()
        self._index = shard_index
        self._coordinator = coordinator
        self._listen = listen
        self._storage = ShardStorage(directory, shard_index)
        self._learners: SyncerLinks | None = None
        self._endpoint: ms.ShardEndpoint  # set with `_learners`
        self._sessions: dict[int, str] = {}  # of the attached learners
        self._run_id = ""
        self._download: tuple[sm.Assign, Download] | None = None
        self._loaded: _Loaded | None = None
        self._work: queue.Queue[Callable[[], None]] = queue.Queue()
        self._threads: list[threading.Thread] = []
        self._writer = ThreadPoolExecutor(1, "hf-diloco shard checkpoint")
        self._stopping = threading.Event()
        self._warn_at: float | None = time.monotonic() + _WARN_EVERY_SECONDS  # None while connected

    def run(self) -> None:
        """Serve learners until the run finishes or :meth:`stop` is called.

        Raises:
            ConfigError: If the directory is missing or belongs to another run, or the host lacks memory or disk space.
            DiLoCoError: If the auth token is wrong, or the directory cannot be read or written.
        """
        try:
            self._coordinator.open()
            self._forward(self._coordinator, self._on_coordinator_event)
            while not self._stopping.is_set():
                is_busy = self._loaded is not None and self._loaded.owner.is_busy
                with contextlib.suppress(queue.Empty):
                    self._work.get(timeout=POLL_SECONDS if is_busy else _IDLE_SECONDS)()
                self._poll()
        except DiLoCoError as error:
            self._send(sm.Reject(str(error)))
            raise
        except OSError as error:
            self._send(sm.Reject(str(error)))
            raise DiLoCoError(f"Syncer shard {self._index} cannot use its directory: {error}.") from error
        finally:
            self._close()

    def stop(self) -> None:
        """Stop the shard without losing any committed merges. Safe to call from a signal handler."""
        self._stopping.set()

    def _make_room(self, error: Exception | None = None) -> None:
        if warning := give_way_on_full_disk(self._storage.directory, error):
            logger.warning("[shard %d] %s", self._index, warning)
            self._send(sm.Warn(warning))

    def _on_failed_write(self, error: Exception) -> sm.WriteFailure:
        logger.warning("[shard %d] %s", self._index, error)
        self._make_room(error)
        return sm.WriteFailure(str(error), lacks_room(error))

    def _close(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        self._coordinator.close(drain_seconds=_CLOSE_DRAIN_SECONDS)
        self._unload()
        self._writer.shutdown()
        if self._learners is not None:
            self._learners.close()

    def _forward(self, link: LearnerLink | SyncerLinks, handle: Callable[[LinkEvent], None]) -> None:
        def forward() -> None:
            while not self._stopping.is_set():
                if (event := link.receive(_IDLE_SECONDS)) is not None:
                    self._work.put(partial(handle, event))

        self._threads.append(threading.Thread(target=forward, name="hf-diloco shard receive", daemon=True))
        self._threads[-1].start()

    def _send(self, message: sm.ShardMessage, payload: Tensor = IN_ORDER) -> None:
        self._coordinator.send(stamped(sm.pack(message), 0, time.monotonic()), payload)

    def _poll(self) -> None:
        if self._warn_at is not None and time.monotonic() >= self._warn_at:
            self._warn_at += _WARN_EVERY_SECONDS
            reason = self._coordinator.last_error() or "no answer"
            logger.warning("[shard %d] Waiting for the coordinator: %s", self._index, reason)
        if (loaded := self._loaded) is None:
            return
        for report in loaded.owner.poll():
            self._send(report)
        if loaded.owner.journal_error is not loaded.journal_error:
            self._report_journal(loaded)
        if loaded.saving is not None and loaded.saving.done():
            saving = loaded.saving
            loaded.saving = None
            self._report_disk_space(loaded.owner.state)
            try:
                loaded.checkpoint = saving.result()
            except (DiLoCoError, OSError) as error:
                self._send(sm.Saved({}, self._on_failed_write(error)))
            else:
                self._send(sm.Saved(loaded.checkpoint.fragments))

    def _report_journal(self, loaded: _Loaded) -> None:
        previous, error = loaded.journal_error, loaded.owner.journal_error
        loaded.journal_error = error
        if error is None:
            self._send(sm.JournalState(None))
        elif previous is None:
            self._send(sm.JournalState(self._on_failed_write(error)))
        else:
            self._make_room(error)

    def _report_disk_space(self, state: GlobalState) -> None:
        needed_bytes = free_bytes_for_long_journal(state.num_owned_parameters)
        self._send(sm.DiskSpace(has_room=free_bytes(self._storage.directory.path) >= needed_bytes))

    def _on_coordinator_event(self, event: LinkEvent) -> None:
        match event:
            case LinkUp():
                self._warn_at = None
                self._send(sm.Register(hf_diloco.__version__, self._storage.run_id))
            case LinkDown(fatal=LearnerRefusedError()):
                raise ConfigError(
                    f"The coordinator rejected syncer shard {self._index}. Check that no other process uses "
                    f"--index {self._index} and that both sides run the same version. Details: {event.reason}"
                )
            case LinkDown(is_starting=False):
                if event.fatal is not None:
                    raise event.fatal
                logger.warning("[shard %d] Disconnected from the coordinator: %s", self._index, event.reason)
                self._warn_at = time.monotonic() + _WARN_EVERY_SECONDS
                self._unload()
            case Received():
                if isinstance(event.message, ms.ShardControl):
                    self._on_command(sm.unpack(event.message), event.payload)
                event.release()

    def _on_command(self, command: sm.ShardMessage, payload: Tensor | None) -> None:
        match command:
            case sm.Reject():
                raise ConfigError(command.reason)
            case sm.Dismiss():
                logger.info("[shard %d] The run has finished.", self._index)
                copies = self._loaded.owner.state.copies if self._loaded else HeldCopies(self._storage.directory.path)
                copies.clear()
                self.stop()
            case sm.Admit():
                self._run_id = command.run_id
                if self._learners is None:
                    self._learners, self._endpoint = self._listen(command.link_timeout_seconds)
                    self._forward(self._learners, self._on_learner_event)
            case sm.Assign():
                self._on_assign(command)
            case sm.Chunk() if self._download is not None and payload is not None:
                self._download[1].take(command, payload)
                self._continue_download(*self._download)
            case _ if self._loaded is not None:
                self._execute(self._loaded, command)

    def _execute(self, loaded: _Loaded, command: sm.ShardMessage) -> None:
        state = loaded.owner.state
        match command:
            case sm.ReplayJournal():
                before = {index: state.versions[index] for index in state.owned}
                replay_journal(self._storage.directory.journal, state, command.entries)
                self._report_disk_space(state)
                self._send(sm.Restored({index: state.info(index) for index in state.owned}, before, self._endpoint))
            case sm.Serve():
                self._serve(loaded, command)
            case sm.Publish():
                assert self._learners is not None
                learner_ids = [who for who, session in command.sessions.items() if self._sessions.get(who) == session]
                publication, payload = state.fill(command.publication)
                if publication.stamp is not None:  # it keeps the coordinator's time, because a learner tracks one clock
                    publication = replace(publication, stamp=publication.stamp._replace(num_bytes=payload.numel()))
                self._learners.send(learner_ids, publication, payload)
                self._send(sm.Published(len(learner_ids) * payload.numel()))
            case sm.Save():
                self._make_room()
                if command.final:
                    state.reset_to_published()
                loaded.owner.journal.begin(command.outer_step)
                loaded.saving = self._writer.submit(
                    self._storage.save, command, state, loaded.config, loaded.checkpoint.path
                )
            case sm.FetchChunk():
                self._send(*read_chunk(loaded.checkpoint.path, command))
            case _ if isinstance(command, sm.MergeCommand):
                loaded.owner.handle(command)

    def _on_assign(self, assign: sm.Assign) -> None:
        run_spec = RunSpec.from_dict(assign.terms)
        require_registered(config_to_dict(run_spec.config))
        directory = self._storage.directory.path
        checkpoint = self._storage.find(assign)
        if checkpoint is None and assign.seed is None:
            step = max(info.version.outer_step for info in assign.committed.values())
            fallback = "The coordinator has no copy of these fragments, so without the directory, start a new run."
            if assign.fallback_step is not None:
                fallback = f"If the directory is lost, resume the run with --rollback-to {assign.fallback_step}."
            raise ConfigError(
                f"{directory} has no usable checkpoint of the {len(assign.committed)} fragments of syncer shard "
                f"{self._index}, which are at step {step:,}. Start the shard with the --shard-dir that it used before, "
                f"or restore that directory from a backup. If you passed --rollback-to, choose another step or omit "
                f"it. {fallback}"
            )
        check_capacity(run_spec.layout, run_spec.config, self._index, None if checkpoint else directory)
        if checkpoint is not None:
            self._load(assign, checkpoint)
        else:
            logger.info("[shard %d] Downloading %d fragments from the coordinator.", self._index, len(assign.committed))
            self._download = assign, Download(self._storage.incoming, assign.committed)
            self._continue_download(*self._download)

    def _continue_download(self, assign: sm.Assign, download: Download) -> None:
        if request := download.next_request():
            self._send(request)
        else:
            self._download = None
            self._load(assign, self._storage.adopt(self._run_id, assign, download.paths))

    def _load(self, assign: sm.Assign, checkpoint: ShardCheckpoint) -> None:
        run_spec = RunSpec.from_dict(assign.terms)
        state = GlobalState(
            run_spec.layout, run_spec.config, owned=sorted(assign.committed), directory=self._storage.directory.path
        )
        for index, info in checkpoint.fragments.items():
            state.load_fragment(index, read_fragment(fragment_path(checkpoint.path, index), info))
        journal = Journal(self._storage.directory.journal, checkpoint.outer_step, overlap=True)
        self._loaded = _Loaded(FragmentOwner(state, journal), checkpoint, run_spec.config)
        is_current = all(info.has_value_of(assign.committed[index]) for index, info in checkpoint.fragments.items())
        self._send(sm.Loaded(None if is_current else checkpoint.tape_bytes))

    def _serve(self, loaded: _Loaded, command: sm.Serve) -> None:
        for index, version in command.versions.items():
            if command.is_new_incarnation:
                loaded.owner.state.stamp(index, version.incarnation)
            loaded.owner.state.versions[index] = version
        self._storage.set_aside_after(loaded.checkpoint.outer_step)
        loaded.owner.journal.begin(loaded.checkpoint.outer_step)
        loaded.is_serving = True
        logger.info(
            "[shard %d] Serving %d fragments on port %d.", self._index, len(command.versions), self._endpoint.port
        )
        for learner_id in self._sessions:
            self._announce(loaded, learner_id)

    def _unload(self) -> None:
        loaded = self._loaded
        self._loaded = None
        self._download = None
        if loaded is not None:
            loaded.owner.close()
            if loaded.saving is not None:
                wait([loaded.saving])
            loaded.owner.state.release_optimizer()
            loaded.owner.state.copies.flush()

    def _on_learner_event(self, event: LinkEvent) -> None:
        learner_id = event.learner_id
        session = self._sessions.get(event.learner_id)
        serving = self._loaded if self._loaded is not None and self._loaded.is_serving else None
        match event:
            case LinkDown() if session is not None:
                del self._sessions[learner_id]
                if serving:
                    self._send(sm.Route(learner_id, session, is_up=False))
            case Received(message=ms.Update() as update) if serving and session is not None:
                self._send(serving.owner.receive(learner_id, update, event.payload, session, event.release))
            case Received():
                event.release()
                if isinstance(event.message, ms.Attach):
                    self._sessions[learner_id] = event.message.session
                    if serving:
                        self._announce(serving, learner_id)

    def _announce(self, serving: _Loaded, learner_id: int) -> None:
        assert self._learners is not None
        session = self._sessions[learner_id]
        attached = ms.Attached(session=session, fragment_indices=tuple(serving.owner.state.owned))
        self._learners.send([learner_id], attached, IN_ORDER)
        self._send(sm.Route(learner_id, session, is_up=True))
