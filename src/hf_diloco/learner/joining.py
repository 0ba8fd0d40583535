"""Helpers for joining and leaving a run, including connection timeouts and the upload of the initial parameters."""

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import partial

import torch
from torch import Tensor

from hf_diloco.algorithm.codec import as_exact_bf16
from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.fragments import Fragment
from hf_diloco.core.memory import MAX_QUEUED_BYTES
from hf_diloco.errors import DiLoCoError, SyncerUnreachableError
from hf_diloco.learner.base_offer import explain_missing_files, make_offer
from hf_diloco.learner.exchange import Exchange, as_payload
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.origin import Origin
from hf_diloco.learner.ranks.agreement import Ranks
from hf_diloco.links.base import LearnerLink
from hf_diloco.links.port.address_file import published_address
from hf_diloco.links.port.token import with_fingerprint
from hf_diloco.links.sharded import ShardedLink
from hf_diloco.processes import lifecycle
from hf_diloco.processes.terminal import show
from hf_diloco.protocol import messages as ms

logger = logging.getLogger(__name__)

_SAY_EVERY_SECONDS = 10.0
_AFTER_THE_END_SECONDS = 10.0  # how long to wait for a new run at the address of a finished run
_SAY_FINISHING_EVERY_SECONDS = 60.0
_POLL_SECONDS = 0.01
_EMPTY = torch.empty(0, dtype=torch.uint8)


_ended_at: set[str | None] = set()  # addresses of the runs that this process has seen finish


def has_ended(address: str | None) -> None:
    """Record that the run at this address has ended."""
    _ended_at.add(address)


class WaitLog:
    """A rate-limited logger that reports why a learner is waiting."""

    def __init__(self, learner_id: int, interval_seconds: float = _SAY_FINISHING_EVERY_SECONDS) -> None:
        self._learner_id = learner_id
        self._interval_seconds = interval_seconds
        self._started_at: float | None = None
        self._logged_at = 0.0

    def waiting_for(self, what: str) -> None:
        """Log a waiting message if enough time has passed since the last one. The first call only starts the timer."""
        now = time.monotonic()
        if self._started_at is None:
            self._started_at = self._logged_at = now
        if now - self._logged_at >= self._interval_seconds:
            self._logged_at = now
            logger.warning(
                "[learner %d] waiting for %s (%.0f s so far)", self._learner_id, what, now - self._started_at
            )


class TransferProgress:
    """Describes how many of the model's equally sized fragments have been transferred, and estimates the time left."""

    def __init__(self, num_fragments: int) -> None:
        self._num_fragments = num_fragments
        self._num_done = 0
        self._first: tuple[float, int] | None = None  # the rate is measured from here, because a wait may precede it
        self._seconds_per_fragment = 0.0

    def update(self, num_done: int) -> None:
        """Record the number of fragments that have been transferred so far."""
        if num_done <= self._num_done:
            return
        self._num_done = num_done
        if self._first is None:
            self._first = time.monotonic(), num_done
        else:
            first_at, num_first = self._first
            self._seconds_per_fragment = (time.monotonic() - first_at) / (num_done - num_first)

    def __str__(self) -> str:
        done = f"{self._num_done} of {self._num_fragments} fragments"
        seconds = round((self._num_fragments - self._num_done) * self._seconds_per_fragment)
        return f"{done}, about {timedelta(seconds=seconds)} left" if seconds else done


class JoinTimeout:
    """Enforces the connection timeout while a learner joins a run, and periodically logs its status.

    Args:
        learner_id: The ID of the learner.
        exchange: The learner's connection to the syncer.
        address: The address of the syncer.
        timeout_seconds: The timeout that applies until the syncer has accepted the learner.
        lost_timeout_seconds: The timeout that applies afterwards. It should be long enough for a syncer restart.
    """

    def __init__(
        self,
        learner_id: int,
        exchange: Exchange,
        address: str | None,
        timeout_seconds: float,
        lost_timeout_seconds: float = 0.0,
    ) -> None:
        self._exchange = exchange
        self._address = address
        self._timeout_seconds = timeout_seconds
        self._lost_timeout_seconds = max(lost_timeout_seconds, timeout_seconds)
        self._opened_at = time.monotonic()
        self._log = WaitLog(learner_id, _SAY_EVERY_SECONDS)
        self._download: TransferProgress | None = None

    def check(self) -> None:
        """Raise ``SyncerUnreachableError`` if the connection timeout has expired, and otherwise log the status."""
        state = self._exchange.state
        if state.welcome is not None:  # not `link.is_up`, because a syncer that is exporting accepts connections
            _ended_at.discard(self._address)
        error = self._exchange.last_error() or "still connecting"
        if not state.link.is_up:
            self._check_deadline(time.monotonic() - max(self._opened_at, state.link.down_since), error)
        self._log.waiting_for(self._waits_for(error))

    def _check_deadline(self, seconds: float, error: str) -> None:
        state = self._exchange.state
        if self._address in _ended_at and seconds > min(self._timeout_seconds, _AFTER_THE_END_SECONDS):
            raise SyncerUnreachableError(
                f"the run at {self._address} has ended, and no new run started there within {seconds:.0f} s (last "
                f"error: {error}). A run covers one stage of training, so start one run per stage. The next stage can "
                "load the final model from `model` in the run directory."
            )
        limit = self._timeout_seconds if state.welcome is None else self._lost_timeout_seconds
        if seconds <= limit:
            return
        if state.link.was_up:
            raise SyncerUnreachableError(
                f"the syncer at {self._address} disconnected while this learner was joining and did not return within "
                f"{limit:.0f} s (last error: {error}). The run may have finished: check `hf-diloco status` on the "
                "syncer's machine. If it has not, restart the syncer and this learner."
            )
        raise SyncerUnreachableError(
            f"no syncer answered at {self._address} for {limit:.0f} s (last error: {error}). Check that `hf-diloco "
            "syncer` is running, that the address is correct and that no firewall blocks its port."
        )

    def _waits_for(self, error: str) -> str:
        state = self._exchange.state
        if not state.link.is_up:
            connection = "a new connection" if state.link.was_up else "a connection"
            return f"{connection} to the syncer at {self._address}: {error}"
        if state.welcome is None:
            return f"the syncer at {self._address} to respond; it may be loading or saving the model"
        num_held = sum(own.version is not None for own in state.fragments)
        if not num_held:
            return "the first fragment of the global parameters; a new run first gets them from a learner or the Hub"
        if num_held < len(state.fragments):
            self._download = self._download or TransferProgress(len(state.fragments))
            self._download.update(num_held)
            return f"the global parameters: received {self._download}"
        return (
            f"the start: training begins when {state.welcome.expected_learners} learners are ready, or "
            f"{state.welcome.start_timeout_seconds:.0f} s after the first one"
        )


class Upload:
    """Sends a sequence of messages over a single connection, blocking while the send queue is full.

    If the connection is lost or the learner is interrupted, the remaining messages are dropped. This is safe because
    the syncer discards an incomplete upload and requests a new one.
    """

    def __init__(self, learner_id: int, exchange: Exchange, interrupted: Callable[[], bool]) -> None:
        self._exchange = exchange
        self._interrupted = interrupted
        self._connection = exchange.state.link.num_connections
        self._log = WaitLog(learner_id, _SAY_EVERY_SECONDS)
        self._sent = TransferProgress(len(exchange.state.fragments))

    def send(self, message: ms.Message, payload: Tensor) -> None:
        """Queue a message, blocking while the send queue is full."""
        exchange = self._exchange
        state = self._exchange.state
        while state.link.is_up and state.link.num_connections == self._connection:
            if exchange.queued_bytes() <= MAX_QUEUED_BYTES:
                exchange.send(message, payload)
                if isinstance(message, ms.SupplyFragment):
                    self._sent.update(message.fragment_index)  # this fragment is only queued so far
                return
            if self._interrupted() or exchange.state.fatal is not None:
                break
            self._log.waiting_for(f"the upload of the initial parameters: sent {self._sent}")
            time.sleep(_POLL_SECONDS)
        self._connection = -1


def supply(
    learner_id: int,
    exchange: Exchange,
    parameters: ModelParameters,
    files: Mapping[str, bytes],
    global_step: int,
    origin: Origin,
    ranks: Ranks,
    interrupted: Callable[[], bool],
) -> None:
    """Answer the syncer's request for the parameters, buffers and config files that initialize the run."""
    request = exchange.state.values_request
    upload = Upload(learner_id, exchange, interrupted)
    fragments = _read_fragments(exchange.fragments, parameters, ranks)
    if request.wants_offer:
        offer = make_offer(fragments, parameters)
        origin.record_offer(offer)
        upload.send(offer, _EMPTY)
        return
    logger.info("[learner %d] sending the initial parameters", learner_id)
    explain_missing_files(learner_id, parameters.model)
    omitted = dict(request.omitted)
    for fragment, values in fragments:
        origin.record_fragment(fragment, values)
        upload.send(*fragment_upload(fragment, values, omitted))
    running = parameters.running()
    for name, tensor in parameters.auxiliary_values():
        origin.record_tensor(name, tensor)
        dtype = str(tensor.dtype).removeprefix("torch.")
        message = ms.SupplyAuxiliary(name=name, dtype=dtype, shape=tuple(tensor.shape), is_running=name in running)
        if name in omitted:
            rest = tensor.reshape(-1)[omitted[name] :].clone().view(torch.uint8)
            upload.send(replace(message, is_omitted=True), rest)
        elif (halves := as_exact_bf16(tensor)) is not None:
            upload.send(replace(message, is_bf16=True), halves)
        else:
            upload.send(message, tensor.contiguous().view(-1).view(torch.uint8))
    send_files(upload, files)
    upload.send(ms.Supplied(global_step=global_step, is_untrained=origin.is_untrained), _EMPTY)


def _read_fragments(
    fragments: Iterable[Fragment], parameters: ModelParameters, ranks: Ranks
) -> Iterator[tuple[Fragment, Tensor]]:
    for fragment in fragments:
        yield fragment, parameters.read(fragment).result()
        ranks.barrier()  # otherwise the other ranks would copy all their rows, and could time out


def fragment_upload(
    fragment: Fragment, values: Tensor, omitted: Mapping[str, int] | None = None
) -> tuple[ms.SupplyFragment, Tensor]:
    """Return the message and the payload that upload a fragment, except each tensor's first ``omitted`` values."""
    omitted = omitted or {}
    names = tuple(name for name in fragment.names if name in omitted)
    message = ms.SupplyFragment(fragment_index=fragment.index, omitted=names)
    if names:
        parts = []
        for piece in fragment.slices:
            num_omitted = max(omitted.get(piece.name, 0) - piece.first_value, 0)
            parts.append(values[piece.offset + num_omitted : piece.offset + piece.num_parameters])
        values = torch.cat(parts)
    if not values.numel():
        return message, _EMPTY
    if (halves := as_exact_bf16(values)) is None:
        return message, values.view(torch.uint8)
    return replace(message, wire_format="bf16"), halves


def send_files(exchange: Exchange | Upload, files: Mapping[str, bytes]) -> None:
    """Send the config and tokenizer files that the syncer exports with the weights."""
    for name, content in files.items():
        exchange.send(ms.SupplyFile(name=name), as_payload(content))


def check_healed(exchange: Exchange, parameters: ModelParameters) -> None:
    """Verify that the model matches the global parameters just written to it, or raise ``DiLoCoError``."""
    for index, fragment in enumerate(exchange.fragments):
        if not parameters.holds(fragment, exchange.state.fragments[index].anchor):
            raise DiLoCoError(
                f"Fragment {index} of the model changed after the global parameters were written to it. Check that no "
                "other thread modifies the model. If two parameters share memory, tie them: model.a.weight = "
                "model.b.weight."
            )


def announce_join(plugin: DiLoCoPlugin, link: LearnerLink, num_ranks: int, optimizer_origin: str = "") -> None:
    """Say that the learner has joined over the network."""
    if not isinstance(link, ShardedLink) or link.transport is None:
        return
    # A link that falls back from RPC changes its transport from "auto" to "direct".
    transport = "direct" if link.transport == "direct" else "rpc"
    text = (
        f"[learner {plugin.learner_id}] joined the run at {plugin.syncer} (transport: {transport}, ranks: {num_ranks})"
    )
    if optimizer_origin:
        text += f"\n{optimizer_origin}"
    show(text)


def rpc_link(plugin: DiLoCoPlugin, incarnation: str) -> LearnerLink:
    """Create the network connection to the syncer, without opening it."""
    from hf_diloco.links.learner_end import NetworkLearnerLink

    assert plugin.learner_id is not None
    token = plugin.read_token()
    learner_id = plugin.learner_id
    lifecycle.report_connection(syncer=plugin.syncer, learner_id=learner_id, token=token, token_file=None)
    link = partial(NetworkLearnerLink, learner_id=learner_id, incarnation=incarnation, transport=plugin.transport)
    coordinator = link(*plugin.address, token, locate=published_address)

    def connect(shard: ms.ShardEndpoint) -> LearnerLink:
        def locate() -> tuple[str, int]:
            return shard.host or coordinator.host, shard.port

        return link(*locate(), with_fingerprint(token, shard.fingerprint), locate=locate)

    return ShardedLink(coordinator, connect)
