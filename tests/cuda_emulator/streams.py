"""Emulated CUDA streams and events, implemented with vector clocks.

Each operator advances its stream by one tick. The clock of a stream, an event or the host maps each stream id to the
latest tick it has synchronized with. Operators are computed eagerly, so the clocks are only used to decide which
results are visible to the host and to detect races.
"""

import contextlib
import itertools
import os
import threading
import warnings
from collections.abc import Callable
from typing import NamedTuple

import torch

from cuda_emulator.faults import call_site, report
from cuda_emulator.native import device_index, library

SYNC_MESSAGE = "called a synchronizing CUDA operation"


class Transfer(NamedTuple):
    """A pending asynchronous copy between device memory and pinned host memory."""

    stream_id: int
    tick: int
    complete: Callable[[], object]
    target_address: int | None = None  # of a download's storage


lock = threading.RLock()
os.register_at_fork(before=lock.acquire, after_in_parent=lock.release, after_in_child=lock._at_fork_reinit)
transfers = []
_host_clock = {}
_used_devices = set()
_device_clocks = {}  # the newest tick of every stream, by device index
_default_streams = {}
_selected = threading.local()
_stream_ids = itertools.count(1)
_sync_debug_mode = "default"


def _advance(clock, other):
    for stream_id, tick in other.items():
        clock[stream_id] = max(clock.get(stream_id, 0), tick)


def _complete(clock):
    """Synchronize the host with the given vector clock, and complete the transfers that precede it."""
    with lock:
        _advance(_host_clock, clock)
        due = [one for one in transfers if one.tick <= _host_clock.get(one.stream_id, 0)]
        transfers[:] = [one for one in transfers if one.tick > _host_clock.get(one.stream_id, 0)]
        for transfer in due:
            transfer.complete()


def set_sync_debug_mode(mode):
    global _sync_debug_mode
    _sync_debug_mode = mode


def synchronize(device=None):
    _complete(_device_clocks.get(device_index(device), {}))


class Stream:
    device_type = 1  # CUDA's number in c10::DeviceType

    def __init__(self, device=None, priority=0):
        self.device = torch.device("cuda", device_index(device))
        self.device_index = self.device.index
        self.stream_id = next(_stream_ids)
        self.clock = {}

    def is_after(self, stream_id, tick):
        return tick <= max(self.clock.get(stream_id, 0), _host_clock.get(stream_id, 0))

    def wait_stream(self, other):
        with lock:
            _advance(self.clock, other.clock)

    wait_event = wait_stream

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def synchronize(self):
        if _sync_debug_mode == "error":
            raise RuntimeError(SYNC_MESSAGE)
        if _sync_debug_mode == "warn":
            warnings.warn(SYNC_MESSAGE, stacklevel=2)
        _complete(self.clock)

    def is_capturing(self):
        return False


class Event:
    def __init__(self, enable_timing=False, blocking=False, interprocess=False):
        self.clock = {}
        self._is_blocking = blocking
        self._stream = None
        self._queued_at_query = None

    def record(self, stream=None):
        self._stream = stream or current_stream()
        self._queued_at_query = None
        with lock:
            self.clock = dict(self._stream.clock)

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def synchronize(self):
        self._check_context()
        if not self._is_blocking and threading.current_thread() is not threading.main_thread():
            report("busy wait", call_site())
        _complete(self.clock)

    def query(self):
        """Return whether the event has completed.

        To emulate a slow device, pending work is reported as incomplete once and then completes on the next call.
        """
        self._check_context()
        with lock:
            if self._queued_at_query is not None:
                _complete(self._queued_at_query)
            is_done = all(tick <= _host_clock.get(stream_id, 0) for stream_id, tick in self.clock.items())
            if not is_done:
                self._queued_at_query = dict(self._stream.clock)
            return is_done

    def elapsed_time(self, end):
        return 1.0

    def _check_context(self):
        if self.clock and device_index() not in _used_devices:
            report("stray context", call_site())


def default_stream(device=None):
    index = device_index(device)
    return _default_streams.get(index) or _default_streams.setdefault(index, Stream(index))


def current_stream(device=None):
    return vars(_selected).get(device_index(device)) or default_stream(device)


class DeviceContext(contextlib.ContextDecorator):
    def __init__(self, device):
        is_other = isinstance(device, str | torch.device) and torch.device(device).type != "cuda"
        self._index = device_index(None if is_other else device)

    def __enter__(self):
        self._before = device_index()
        library.set_device(self._index)

    def __exit__(self, *_):
        library.set_device(self._before)


@contextlib.contextmanager
def stream_context(stream):
    stream = stream or current_stream()
    before = current_stream(stream.device)
    vars(_selected)[stream.device.index] = stream
    try:
        with DeviceContext(stream.device):
            yield
    finally:
        vars(_selected)[stream.device.index] = before


class _Block:
    """Tracks the most recent access to a block of device memory from each stream, as a (tick, call site) pair.

    This object is destroyed together with the block, which is when it checks whether the memory was freed too early.
    """

    def __init__(self, owner):
        self.owner = owner
        self.write = {}
        self.uses = {}
        self.recorded = set()

    def __del__(self):
        for stream_id, (tick, site) in self.uses.items():
            if stream_id not in self.recorded and not self.owner.is_after(stream_id, tick):
                report("early free", site)


def _block(tensor):
    attributes = vars(tensor.untyped_storage())
    return attributes.get("block") or attributes.setdefault("block", _Block(current_stream(tensor.device)))


def forget_block(storage):
    vars(storage).pop("block", None)


def record_stream(tensor, stream):
    if tensor.is_cuda:
        _block(tensor).recorded.add(stream.stream_id)


def launch(stream, reads, writes):
    """Record an operator on a stream, report any data races, and return the operator's logical timestamp."""
    site = call_site()
    with lock:
        tick = stream.clock[stream.stream_id] = stream.clock.get(stream.stream_id, 0) + 1
        _device_clocks.setdefault(stream.device.index, {})[stream.stream_id] = tick
        _used_devices.add(stream.device.index)
        if library.take_pinning_devices() & ~sum(1 << index for index in _used_devices):
            report("stray context", site)
        for kind, tensors in (("read", reads), ("write", writes)):
            for block in map(_block, tensors):
                conflicts = block.uses if kind == "write" else block.write
                for stream_id, (earlier_tick, earlier_site) in conflicts.items():
                    if not stream.is_after(stream_id, earlier_tick):
                        report(f"unordered {kind}", site, earlier_site)
                block.uses[stream.stream_id] = tick, site
                if kind == "write":
                    block.write = {stream.stream_id: (tick, site)}
        return tick
