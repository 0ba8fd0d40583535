"""Puts the simulated clock, threads, disk and network in place of the real ones. This lasts until the process exits."""

import concurrent.futures
import contextlib
import dataclasses
import fcntl
import functools
import logging
import os
import pkgutil
import queue
import secrets
import shutil
import signal
import sys
import threading
import time
import typing
import uuid
import warnings
from types import ModuleType, SimpleNamespace
from typing import Any

import datasets
import fsspec
from greenlet import getcurrent

from fault_simulation import threads
from fault_simulation.departures import departures
from fault_simulation.disk import EPOCH_SECONDS, audit, disk
from fault_simulation.network import Dialer, Listener
from fault_simulation.problem import exact_values, merged_values
from fault_simulation.scheduler import current_process, scheduler
from fault_simulation.store import StoreFileSystem
from hf_diloco.learner.exchange import Exchange
from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.syncer.monitoring.display import Display

_LAZY_MODULES = ("syncer.service", "syncer.shards.network")  # the commands import these when they run

# Polling ten times a second through steps of two minutes would take nearly all of the CPU time. These intervals are
# therefore stretched to the given number of steps. No timeout or deadline is changed.
_POLLING_STEPS = {
    "cli.commands.stop:_POLL_SECONDS": 1.0,
    "data.leases.cursor:_POLL_SECONDS": 0.2,
    "learner.exchange:_RECEIVE_SECONDS": 1.0,
    "learner.exchange:_PAUSE_SECONDS": 0.5,
    "links.sharded:_POLL_SECONDS": 1.0,
    "processes.heartbeat:_INTERVAL_SECONDS": 4.0,
    "syncer.history.checkpointing:_POLL_SECONDS": 0.1,
    "syncer.learners.evictions:_READ_EVERY_SECONDS": 3.0,
    "storage.mirror.background:_POLL_SECONDS": 0.5,
    "syncer.pump:_WAIT_POLL_SECONDS": 0.2,
    "syncer.run:POLL_SECONDS": 0.005,
    "syncer.service:_STATUS_EVERY_SECONDS": 3.0,
    "syncer.service:_STOP_POLL_SECONDS": 1.0,
    "syncer.shards.service:POLL_SECONDS": 0.005,
    "syncer.shards.service:_IDLE_SECONDS": 1.0,
    "syncer.suspension:_READ_EVERY_SECONDS": 1.0,
}


def stretch_polling(step_seconds: float) -> None:
    for name, num_steps in _POLLING_STEPS.items():
        replace(name, num_steps * max(step_seconds, 0.5))


def stand_for(num_parameters: int) -> None:
    """Have the learners announce this size. A training script has no setting for it."""

    def new_exchange(learner_id: int, link: Any, hello: Any, *args: Any, **kwargs: Any) -> Exchange:
        return Exchange(learner_id, link, dataclasses.replace(hello, stands_for=num_parameters), *args, **kwargs)

    replace("learner.leader:Exchange", new_exchange)


def replace(name: str, value: object) -> None:
    """Set ``module:attribute`` of hf-diloco, which must exist."""
    module, _, attribute = name.partition(":")
    owner = pkgutil.resolve_name(f"hf_diloco.{module}")
    assert hasattr(owner, attribute), f"{name} has moved; update tests/fault_simulation"
    setattr(owner, attribute, value)


def install() -> None:
    for name in _LAZY_MODULES:
        pkgutil.resolve_name(f"hf_diloco.{name}")
    substitutes = {id(real): substitute for real, substitute in _substitutes().items()}
    for name, module in list(sys.modules.items()):
        if name.startswith(("hf_diloco", "concurrent.futures._base")):
            for key, value in list(vars(module).items()):
                if id(value) in substitutes:
                    setattr(module, key, substitutes[id(value)])
                elif isinstance(value, type) and value.__bases__ == (threading.Thread,):
                    value.__bases__ = (threads.Thread,)
    replace("cli.commands.syncer:StartingPort", lambda *_: contextlib.ExitStack())  # would open a real port
    replace("cli.commands.syncer:_watch", lambda *_: None)  # draws the live table
    replace("cli.commands.syncer:_logging_to", lambda *_: contextlib.nullcontext())
    replace("syncer.service:ProcessLoad", lambda: SimpleNamespace(measure=lambda _: 0.0))
    replace("processes.heartbeat:_MainThreadProbe", lambda: None)  # inspects the native thread
    replace("links.port.learner_ids:_lock", threads.ModuleLock())
    # The learners share one generator, and would reseed it at every step.
    replace("learner.randomness.LearnerRandomness:update", lambda _: None)
    replace("integrations.shared.data_session:reseed_dataset", lambda *_: None)
    GlobalState.merge = _recording(GlobalState.merge)
    GlobalState.round_final = _recording(GlobalState.round_final)
    departures.install()
    # `interleave_datasets` prefetches from its sources in a thread pool.
    datasets.iterable_dataset.concurrent = SimpleNamespace(
        futures=_like(concurrent.futures, ThreadPoolExecutor=threads.InlineExecutor)
    )
    fsspec.register_implementation("simulated", StoreFileSystem)
    sys.addaudithook(audit)
    sys.addaudithook(_report_real_thread)
    logging.basicConfig(handlers=[_Log()], force=True)
    logging.getLogger("hf_diloco").setLevel(logging.INFO)
    logging.captureWarnings(True)
    warnings.simplefilter("always", UserWarning)


def _recording(merge: typing.Callable[..., None]) -> typing.Callable[..., None]:
    def record(state: GlobalState, index: int, *args: Any, **kwargs: Any) -> None:
        merge(state, index, *args, **kwargs)
        merged_values.setdefault(state.digests[index], (scheduler.now, state.published[index].numpy().copy()))
        key = state.digests[index], state.versions[index].outer_step
        exact_values.setdefault(key, state.values[index].numpy().copy())

    return record


def _report_real_thread(event: str, _: object) -> None:
    """Fail a seed that starts a real thread. Virtual time does not wait for one, so load would change the result."""
    if event.startswith("_thread.start_") and (process := current_process()) is not None:
        scheduler.fail(f"crash: {process.name} started a real thread. Replace it in tests/fault_simulation/seams.py.")


def _substitutes() -> dict[object, object]:
    return {
        time: _like(
            time,
            monotonic=lambda: 1000.0 + scheduler.now,
            time=lambda: EPOCH_SECONDS + scheduler.now,
            time_ns=lambda: int(1e9 * (EPOCH_SECONDS + scheduler.now)),
            sleep=scheduler.sleep,
        ),
        threading: SimpleNamespace(
            Thread=threads.Thread,
            Event=threads.Event,
            Condition=threads.Condition,
            Lock=threads.Lock,
            RLock=threads.Lock,
            current_thread=lambda: getcurrent().thread,
            main_thread=lambda: current_process().main_thread,
            get_ident=lambda: id(getcurrent()),
        ),
        queue: _like(queue, Queue=threads.Queue, SimpleQueue=threads.Queue),
        concurrent.futures.ThreadPoolExecutor: threads.Executor,
        concurrent.futures.wait: threads.wait_for_futures,
        secrets: SimpleNamespace(token_hex=lambda size: scheduler.rng.randbytes(size).hex()),
        uuid: _like(uuid, uuid4=lambda: uuid.UUID(bytes=scheduler.rng.randbytes(16))),
        os: _like(os, fsync=disk.fsync, fdatasync=disk.fsync, getpid=_process_id, kill=send_signal),
        typing: _like(typing, get_type_hints=functools.cache(typing.get_type_hints)),  # only saves time
        shutil: _like(shutil, disk_usage=disk.usage),
        fcntl: _like(fcntl, flock=disk.flock),
        signal: _like(
            signal,
            signal=lambda number, handler: current_process().handlers.update({number: handler}),
            getsignal=lambda number: current_process().handlers.get(number, signal.SIG_DFL),
        ),
        NetworkSyncerLinks: Listener,
        NetworkLearnerLink: Dialer,
        Display: _Terminal,
    }


class _Module(SimpleNamespace):
    """Unlike its base class, this allows the weak reference that an override holds."""


def _like(module: ModuleType, **changed: object) -> SimpleNamespace:
    return _Module(**vars(module) | changed)


def _process_id() -> int:
    """Return the id of the simulated process, or the real one in an exit handler."""
    return process.pid if (process := current_process()) else os.getpid()


def send_signal(pid: int, number: int) -> None:
    """Act like `os.kill` on a simulated process."""
    process = scheduler.processes[pid]
    if not process.is_alive:
        raise ProcessLookupError(pid)
    if callable(handler := process.handlers.get(number)):
        process.was_signalled = True
        threads.Thread(handler, (number, None), process=process).start()
    elif number:
        process.kill()


class _Terminal(contextlib.nullcontext):
    """Records the messages of a command in the output of its process."""

    def __init__(self, *_: Any, **__: Any) -> None:
        super().__init__(self)

    def message(self, text: str, style: str = "") -> None:
        current_process().output.append(text)
        scheduler.note(f"{current_process().name}: {text}", is_detail=True)

    def end(self, status: object) -> None:
        pass


class _Log(logging.Handler):
    """Adds log records to the schedule. An exception that the code only logs is a problem too."""

    def emit(self, record: logging.LogRecord) -> None:
        if (process := current_process()) is not None:
            scheduler.note(f"{process.name}: {record.getMessage()}", is_detail=True)
            if record.levelno >= logging.WARNING:
                process.warnings.append(record.getMessage())
            if record.exc_info:
                scheduler.fail(f"crash: {process.name} logged {record.exc_info[1]!r}\n{self.format(record)}")
