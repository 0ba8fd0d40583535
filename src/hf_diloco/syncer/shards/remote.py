"""Manages the coordinator's connections to the other syncer shards."""

import itertools
import logging
import secrets
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
from torch import Tensor

import hf_diloco
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import DiLoCoError
from hf_diloco.links.base import LinkDown, LinkEvent, Received, SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.link_meter import forwarded
from hf_diloco.protocol.shards import FIRST_SHARD_LINK_ID, SHARD_DISCONNECTED, fragments_of, owner_of
from hf_diloco.storage import events
from hf_diloco.storage.checkpoint import read_meta
from hf_diloco.storage.files import NoRoomOnShardError, NotWrittenError
from hf_diloco.storage.fragment_files import INCOMING, RemoteFragment, fragment_path, stored_fragments
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import journal_entry
from hf_diloco.storage.rollback import named_fallback
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import Facts, read_history
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.shards.transfer import IN_ORDER, Download, read_chunk

logger = logging.getLogger(__name__)

_WARN_EVERY_SECONDS = 60.0


class Reachable(NamedTuple):
    """Reports that a learner connected to or disconnected from the shard that owns these fragments."""

    learner_id: int
    fragment_indices: Sequence[int]
    is_up: bool


class ShardLost(NamedTuple):
    """Reports that a shard disconnected, which cancels the open rounds of its fragments."""

    fragment_indices: Sequence[int]


Report = sm.UpdateArrived | sm.Merged | sm.Published | Reachable | ShardLost
Phase = Literal["disconnected", "connected", "restoring", "restored", "serving"]


@dataclass
class _Peer:
    index: int
    phase: Phase = "disconnected"
    fragments: Sequence[int] = ()
    restored: sm.Restored | None = None  # the shard's last report
    merges: list[events.Round] = field(default_factory=list)  # from the last replay request
    download: Download | None = None
    has_room: bool = True
    journal_error: NotWrittenError | None = None
    save_error: NotWrittenError | None = None  # of its latest checkpoint, or of the download of that

    def error_of(self, failure: sm.WriteFailure | None) -> NotWrittenError | None:
        if failure is None:
            return None
        kind = NoRoomOnShardError if failure.lacks_room else NotWrittenError
        return kind(f"Syncer shard {self.index}: {failure.text}")


@dataclass
class _Saving:
    fragments: dict[int, RemoteFragment]
    pending: set[int]  # shards
    collects: bool
    result: Future[dict[int, RemoteFragment]] = field(default_factory=Future)


class RemoteShards:
    """Manages the coordinator's connections to the other syncer shards, including their recovery and checkpoints."""

    def __init__(self, config: SyncerConfig, links: SyncerLinks, directory: RunDirectory, tape: Tape) -> None:
        self.reports: deque[Report] = deque()  # to be drained after each event
        self.checkpoint: Path | None = None  # the coordinator's latest, used to initialize shards
        self.incoming = directory.path / INCOMING
        self._config = config
        self._links = links
        self._directory = directory
        self._tape = tape
        self._peers = {index: _Peer(index) for index in range(1, config.syncer_shards)}
        self._run_spec: RunSpec | None = None
        self._state: GlobalState  # set with `_run_spec`; has the committed metadata of all fragments
        self._is_resuming = False
        self._sessions: dict[int, str] = {}
        self._saving: _Saving | None = None
        self._warn_at = time.monotonic() + _WARN_EVERY_SECONDS

    @property
    def phases(self) -> dict[int, Phase]:
        """The state of each remote shard."""
        return {index: peer.phase for index, peer in self._peers.items()}

    @property
    def unavailable(self) -> list[int]:
        """The indices of the shards that are disconnected or still restoring their state."""
        return [index for index, phase in self.phases.items() if phase in ("disconnected", "restoring")]

    @property
    def all_serving(self) -> bool:
        """Whether every shard is serving its fragments."""
        return all(peer.phase == "serving" for peer in self._peers.values())

    @property
    def all_have_room(self) -> bool:
        """Whether every shard's disk can hold a long journal."""
        return all(peer.has_room for peer in self._peers.values())

    @property
    def journal_error(self) -> NotWrittenError | None:
        """Why a shard cannot write a merge to its journal, if that is so."""
        return next((peer.journal_error for peer in self._peers.values() if peer.journal_error), None)

    @property
    def save_error(self) -> NotWrittenError | None:
        """Why a connected shard has not written or delivered its latest checkpoint, if that is so."""
        return next((peer.save_error for peer in self._peers.values() if peer.save_error), None)

    @property
    def unrestored(self) -> list[int]:
        """The shards that must still restore their fragments before the coordinator can resume."""
        return [index for index, phase in self.phases.items() if phase != "restored"]

    @property
    def is_saving(self) -> bool:
        """Whether any shard is still writing the checkpoint requested by :meth:`save`."""
        return self._saving is not None

    def handle(self, event: LinkEvent) -> None:
        """Handle an event on a shard's connection."""
        index = event.learner_id - FIRST_SHARD_LINK_ID
        if isinstance(event, Received):
            try:
                self._on_envelope(index, event)
            except (DiLoCoError, OSError) as error:
                if index in self._peers:
                    self._on_lost(self._peers[index], str(error))
                self._links.drop(event.learner_id, str(error))
            finally:
                event.release()
        elif isinstance(event, LinkDown) and index in self._peers:
            self._on_lost(self._peers[index], event.reason.replace("learner", "shard"))  # the text assumes a learner

    def warn_if_missing(self) -> None:
        """Warn about disconnected shards, at most once a minute."""
        if time.monotonic() < self._warn_at:
            return
        self._warn_at = time.monotonic() + _WARN_EVERY_SECONDS
        if missing := [str(index) for index, phase in self.phases.items() if phase == "disconnected"]:
            self._tape.warn(f"Waiting for syncer shards: {', '.join(missing)}. Start each with `hf-diloco shard`.")

    def _on_envelope(self, index: int, event: Received) -> None:
        if not isinstance(event.message, ms.ShardControl):
            reason = f"Learner id {event.learner_id} is reserved. Use an id below {FIRST_SHARD_LINK_ID}."
            self._links.send([event.learner_id], ms.Refused(reason=reason))
            return
        message = sm.unpack(event.message)
        if isinstance(message, sm.UpdateArrived):
            message = msgspec.structs.replace(message, update=forwarded(message.update, event.message.stamp))
        peer = self._peers.get(index)
        if isinstance(message, sm.Register):
            self._register(index, message)
        elif peer is not None and peer.phase != "disconnected":
            self._on_message(peer, message, event.payload)

    def _on_message(self, peer: _Peer, message: sm.ShardMessage, payload: Tensor | None) -> None:
        match message:
            case sm.Warn():
                self._tape.warn(f"Syncer shard {peer.index}: {message.text}")
            case sm.Reject():
                self._on_lost(peer, message.reason)
            case sm.FetchChunk() if self.checkpoint is not None:
                self._send(peer.index, *read_chunk(self.checkpoint, message))
            case sm.Loaded():
                self._replay(peer, message.tape_bytes)
            case sm.Restored():
                self._on_restored(peer, message)
            case sm.Route() if self._sessions.get(message.learner_id) == message.session:
                self.reports.append(Reachable(message.learner_id, peer.fragments, message.is_up))
            case sm.UpdateArrived():
                is_current = self._sessions.get(message.learner_id) == message.session
                if is_current and message.update.fragment_index in peer.fragments:
                    self.reports.append(message)
                else:
                    self._send(peer.index, sm.DropUpdate(message.ticket))
            case sm.Merged() | sm.Published():
                self.reports.append(message)
            case sm.JournalState():
                peer.journal_error = peer.error_of(message.failure)
            case sm.Saved():
                self._on_saved(peer, message)
            case sm.DiskSpace():
                peer.has_room = message.has_room
            case sm.Chunk() if payload is not None:
                self._on_chunk(peer, message, payload)

    def _send(self, index: int, message: sm.ShardMessage, payload: Tensor = IN_ORDER) -> None:
        self._links.send([FIRST_SHARD_LINK_ID + index], sm.pack(message), payload)

    def _on_lost(self, peer: _Peer, reason: str) -> None:
        if peer.phase == "disconnected":
            return
        if peer.phase == "serving":
            self.reports.append(ShardLost(peer.fragments))
        peer.phase = "disconnected"
        peer.journal_error = None
        self._end_save(peer)
        what = SHARD_DISCONNECTED.format(index=peer.index)
        self._tape.warn(f"{what}, and its fragments wait until it is back: {reason}", lost_shard=peer.index)

    @cached_property
    def _run_id(self) -> str:
        return self._directory.read_or_make_run_id()

    def _register(self, index: int, message: sm.Register) -> None:
        if index not in self._peers:
            count = self._config.syncer_shards
            self._reject(index, f"The run has --syncer-shards {count}, so --index must be below {count}.")
        elif message.library_version != hf_diloco.__version__:
            self._reject(
                index,
                f"It runs hf-diloco {message.library_version} and the coordinator runs {hf_diloco.__version__}. "
                "Install the same version on both.",
            )
        elif message.run_id not in (None, self._run_id):
            self._reject(
                index,
                f"Its directory belongs to another run (id {message.run_id}; this run is {self._run_id}). Pass this "
                "run's --shard-dir, or an empty directory for a new run.",
            )
        elif self._peers[index].phase == "disconnected":
            self._peers[index].phase = "connected"
            self._send(index, sm.Admit(self._run_id, self._config.link_timeout_seconds))
            self._assign(self._peers[index])

    def _reject(self, index: int, reason: str) -> None:
        text = f"Syncer shard {index} was rejected. {reason}"
        self._tape.warn(text)
        self._send(index, sm.Reject(text))

    def begin(self, run_spec: RunSpec, state: GlobalState, *, is_resuming: bool = False) -> None:
        """Assign fragments to the shards. :attr:`checkpoint` must be set first.

        If ``is_resuming`` is set, the shards do not serve learners until :meth:`serve_resumed` is called.
        """
        self._is_resuming = is_resuming
        self._run_spec = run_spec
        self._state = state
        for peer in self._peers.values():
            peer.fragments = fragments_of(peer.index, self._config.syncer_shards, run_spec.layout.num_fragments)
            self._assign(peer)

    def adopt_restored(self, state: GlobalState) -> tuple[dict[int, ms.Version], list[events.Round]]:
        """Update ``state`` with the fragment metadata that the shards reported after restoring from disk.

        Returns the version of each fragment in the shards' checkpoints, and the merges that could not be recovered.
        """
        peers = self._peers.values()
        versions: dict[int, ms.Version] = {}
        for peer in peers:
            assert peer.restored is not None
            versions.update(peer.restored.checkpoint)
            for index, info in peer.restored.fragments.items():
                if not info.has_value_of(state.info(index)):
                    state.describe(index, info)
        merges = itertools.chain.from_iterable(peer.merges for peer in peers)
        return versions, [merge for merge in merges if merge.version > state.versions[merge.fragment_index]]

    def serve_resumed(self) -> None:
        """Tell the shards to start serving after a coordinator restart. Call this after logging the recovery."""
        for peer in self._peers.values():
            self._serve(peer)
        self._is_resuming = False

    def _assign(self, peer: _Peer) -> None:
        if self._run_spec is None or peer.phase != "connected":
            return
        committed = {index: self._state.info(index) for index in peer.fragments}
        seed = None
        if self.checkpoint is not None and stored_fragments(self.checkpoint, committed).keys() == committed.keys():
            seed = sm.Seed(read_meta(self.checkpoint)["facts"]["outer_step"], self._tape.size_bytes)
        peer.phase = "restoring"
        self._send(peer.index, sm.Assign(self._run_spec.to_dict(), committed, seed, named_fallback(self._directory)))

    def _replay(self, peer: _Peer, tape_bytes: int | None) -> None:
        merges = [] if tape_bytes is None else read_history(self._directory.tape, tape_bytes).merges
        peer.merges = [
            merge
            for merge in merges
            if merge.fragment_index in peer.fragments and merge.version <= self._state.versions[merge.fragment_index]
        ]
        self._send(peer.index, sm.ReplayJournal([journal_entry(merge) for merge in peer.merges]))

    def _on_restored(self, peer: _Peer, restored: sm.Restored) -> None:
        peer.phase = "restored"
        peer.restored = restored
        if self._is_resuming:
            return
        for index, info in restored.fragments.items():
            if not info.has_value_of(self._state.info(index)):
                # Learners hold newer versions than the shard. Only a coordinator restart can revert them.
                peer.phase = "disconnected"
                self._reject(
                    peer.index,
                    f"Its journal restores fragment {index} to step {info.version.outer_step:,}, but the run has "
                    f"merged it up to step {self._state.versions[index].outer_step:,}. Restore the shard's directory, "
                    "or restart the coordinator and then the shard to continue without those merges.",
                )
                return
        self._tape.record(events.ShardRestored(shard_index=peer.index, checkpoint=list(restored.checkpoint.items())))
        self._serve(peer)

    def _serve(self, peer: _Peer) -> None:
        peer.phase = "serving"
        peer.merges = []
        logger.info("[syncer] Shard %d is serving %d fragments.", peer.index, len(peer.fragments))
        versions = {index: self._state.versions[index] for index in peer.fragments}
        self._send(peer.index, sm.Serve(versions, is_new_incarnation=self._is_resuming))
        for learner_id in self._sessions:
            self._send_routes(learner_id)

    def open_session(self, learner_id: int) -> None:
        """Start a session for a newly admitted learner and send it the shards' addresses."""
        if self._peers:
            self._sessions[learner_id] = secrets.token_hex(8)
            self._send_routes(learner_id)

    def close_session(self, learner_id: int) -> None:
        """End a disconnected learner's session, so that its late messages to shards are ignored."""
        self._sessions.pop(learner_id, None)

    def _send_routes(self, learner_id: int) -> None:
        routes = ms.ShardRoutes(
            session=self._sessions[learner_id],
            endpoints=tuple(peer.restored.endpoint for peer in self._peers.values() if peer.restored),
        )
        self._links.send([learner_id], routes)

    def command(self, fragment_index: int, command: sm.ShardMessage) -> None:
        """Send a command to the shard that owns a fragment. Do nothing if the shard is unavailable."""
        peer = self._peers[owner_of(fragment_index, self._config.syncer_shards)]
        if peer.phase == "serving":
            self._send(peer.index, command)

    def publish(self, learner_ids: Sequence[int], publication: ms.Publication) -> None:
        """Tell the shard that owns a fragment to send it to learners."""
        sessions = {who: self._sessions[who] for who in learner_ids if who in self._sessions}
        self.command(publication.fragment_index, sm.Publish(publication, sessions))

    def dismiss(self) -> None:
        """Tell the shards that the run has finished."""
        for index in self._peers:
            self._send(index, sm.Dismiss())

    def close(self) -> None:
        """Abort any checkpoint that is still waiting for shards."""
        saving = self._saving
        self._saving = None
        if saving is not None:
            saving.result.set_exception(DiLoCoError("The syncer shut down during a checkpoint."))

    def save(
        self,
        state: GlobalState,
        facts: Facts,
        *,
        collect: bool = False,
        is_hourly: bool = False,
        spike_steps: tuple[int, ...] = (),
    ) -> Future[dict[int, RemoteFragment]]:
        """Start a checkpoint on every available shard, and return a future that resolves to their fragment metadata.

        Unavailable shards are skipped, because they can be restored from their last checkpoint and their journal. If
        ``collect`` is set, the files are also downloaded so that the coordinator's checkpoint contains the whole model.
        """
        assert self._saving is None
        is_initial = self._run_spec is None  # then the coordinator has written the files itself
        fragments = {
            index: RemoteFragment(state.info(index), fragment_path(self.incoming, index) if is_initial else None)
            for index in state.remote
        }
        saving = _Saving(fragments, {index for index, phase in self.phases.items() if phase == "serving"}, collect)
        for index in saving.pending:
            command = sm.Save(facts.outer_step, facts.tape_bytes, facts.final, facts.scale, is_hourly, spike_steps)
            self._send(index, command)
        if saving.pending:
            self._saving = saving
        else:
            saving.result.set_result(fragments)
        return saving.result

    def _on_saved(self, peer: _Peer, saved: sm.Saved) -> None:
        if saved.failure is not None:
            self._end_save(peer, peer.error_of(saved.failure))
        elif self._saving is not None:
            self._saving.fragments.update({index: RemoteFragment(info) for index, info in saved.fragments.items()})
            peer.download = Download(self.incoming, saved.fragments if self._saving.collects else ())
            self._continue_download(peer, peer.download, self._saving)

    def _on_chunk(self, peer: _Peer, chunk: sm.Chunk, payload: Tensor) -> None:
        if peer.download is None or self._saving is None:
            return
        try:
            peer.download.take(chunk, payload)
        except OSError as error:
            failure = NotWrittenError(f"The fragments of syncer shard {peer.index} could not be stored: {error}.")
            failure.__cause__ = error
            self._end_save(peer, failure)
        else:
            self._continue_download(peer, peer.download, self._saving)

    def _continue_download(self, peer: _Peer, download: Download, saving: _Saving) -> None:
        if request := download.next_request():
            self._send(peer.index, request)
            return
        for index, path in download.paths.items():
            saving.fragments[index] = saving.fragments[index]._replace(path=path)
        self._end_save(peer)

    def _end_save(self, peer: _Peer, error: NotWrittenError | None = None) -> None:
        if error is not None and peer.save_error is None:
            self._tape.warn(str(error))
        peer.save_error = error
        peer.download = None
        if (saving := self._saving) is not None:
            saving.pending.discard(peer.index)
            if not saving.pending:
                self._saving = None
                saving.result.set_result(saving.fragments)
