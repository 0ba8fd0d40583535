"""Helpers for running the same script on two DDP ranks and on two DiLoCo learners.

A script is a module-level function ``script(worker, **options)`` that returns JSON-serializable observations. It must
call ``worker.attach(trainer)`` at the point where `hf-diloco launch` would attach the callback. Tests compare the
results of the two runs, and call ``intended`` to declare each expected difference.
"""

import argparse
import contextlib
import importlib
import json
import os
import re
import threading
from pathlib import Path

import torch
import torch.distributed as dist
from distributed.processes import TWO_RANKS, Run, start_script
from support.children import DEADLINE_SECONDS, wait_until
from support.in_process import InProcessHub

from hf_diloco import DiLoCoCallback, DiLoCoPlugin
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.service import Syncer

DIFFERENCES = Path(__file__).parents[2] / "docs" / "differences.md"
SETTINGS = {"expected_learners": 2, "num_fragments": 3, "sync_every": 3}


def intended(topic):
    """Assert that the given difference from DDP is documented."""
    assert topic in re.findall(r"^\| ([^|]+) \|", DIFFERENCES.read_text(encoding="utf-8"), re.M)


class Worker:
    """A DDP rank or a learner. ``path`` is a directory that both workers share."""

    def __init__(self, index, path, *, is_learner):
        self.index = index
        self.path = Path(path)
        self.is_learner = is_learner

    def attach(self, trainer):
        if self.is_learner:
            DiLoCoCallback().attach(trainer)

    def signal(self, name):
        (self.path / f"{name}.signal").touch()

    def wait(self, name):
        """Wait until the other worker has called ``signal(name)``."""
        wait_until((self.path / f"{name}.signal").exists, name)


def under_ddp(tmp_path, script, **options):
    """Run the script on two DDP ranks in ``tmp_path/ddp`` and return the result of each rank."""
    path = tmp_path / "ddp"
    process = start_script(path, "ranks", {}, script=Path(__file__), launcher=TWO_RANKS, case=_case(script, options))
    assert process.wait() == 0, process.tail()
    return _records(path)


def under_learners(tmp_path, script, *, processes=False, settings=None, **options):
    """Run the script on two learners in ``tmp_path/learners`` and return the result of each learner.

    The run directory is ``tmp_path/learners/run``. For speed, the learners run as threads by default. Pass
    ``processes=True`` to test process-wide state, such as random number generators.
    """
    path = tmp_path / "learners"
    path.mkdir(exist_ok=True)
    settings = {**SETTINGS, **(settings or {})}
    if not processes:
        return _in_threads(path, script, settings, options)
    run = Run(path, script=Path(__file__), **settings)
    try:
        learners = [run.start_learner(index, case=_case(script, options)) for index in range(2)]
        wait_until(lambda: run.alive() and not any(one.running() for one in (*learners, run.syncer)), "the run's end")
        assert run.alive()
    finally:
        run.end()
    return _records(path)


class _ThreadWorker(Worker):
    """A learner that runs in a thread.

    Workers are initialized one at a time, because seeds and Accelerate's state are shared by the whole process.
    """

    def __init__(self, index, path, hub, barrier):
        super().__init__(index, path, is_learner=True)
        self.is_ready = threading.Event()
        self._hub = hub
        self._barrier = barrier

    def attach(self, trainer):
        plugin = DiLoCoPlugin(syncer=f"conformance-{id(self._hub)}:1", learner_id=self.index, divide_batch="off")
        DiLoCoCallback(plugin, link=lambda: self._hub.connect(self.index)).attach(trainer)
        self.is_ready.set()
        self._barrier.wait(DEADLINE_SECONDS)


def _in_threads(path, script, settings, options):
    hub, barrier, records, errors = InProcessHub(), threading.Barrier(2), {}, []
    syncer = Syncer(SyncerConfig(recipe_learners=2, **settings), hub, RunDirectory(path / "run"))

    def work(worker):
        try:
            records[worker.index] = json.loads(json.dumps(script(worker, **options)))
        except BaseException as error:
            errors.append(error)
            barrier.abort()
        finally:
            worker.is_ready.set()

    threads = [threading.Thread(target=syncer.run, daemon=True)]
    threads[0].start()
    try:
        for index in range(2):
            worker = _ThreadWorker(index, path, hub, barrier)
            threads.append(threading.Thread(target=work, args=(worker,), daemon=True))
            threads[-1].start()
            assert worker.is_ready.wait(DEADLINE_SECONDS)
        wait_until(lambda: errors or not any(thread.is_alive() for thread in threads), "the run's end")
    finally:
        syncer.stop()
    if errors:
        raise errors[0]
    return [records[index] for index in range(2)]


def _case(script, options):
    return json.dumps([script.__module__, script.__name__, options])


def _records(path):
    return [json.loads((path / f"record-{index}.json").read_text()) for index in range(2)]


def _main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--case", type=json.loads)
    parser.add_argument("--result", type=Path)
    args = parser.parse_known_args()[0]
    module, name, options = args.case
    learner_id = os.environ.get("HF_DILOCO_LEARNER_ID")
    worker = Worker(int(learner_id or os.environ["RANK"]), args.result.parent, is_learner=learner_id is not None)
    # Transformers 5.0 loads the optimizer of a CPU rank to "cpu:0", which torch does not know.
    torch.serialization.register_package(11, lambda _: None, lambda storage, at: storage if at == "cpu:0" else None)
    record = getattr(importlib.import_module(module), name)(worker, **options)
    (worker.path / f"record-{worker.index}.json").write_text(json.dumps(record))
    if not worker.is_learner:
        with contextlib.suppress(ValueError):  # the script has no process group
            dist.barrier()
            dist.destroy_process_group()


if __name__ == "__main__":
    _main()
