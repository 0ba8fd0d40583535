"""Measure the overhead of data distribution: CPU time per step, and state size and resume time for large datasets.

    python benchmarks/data/data_distribution.py

Two learners train a Llama with 3.5 M parameters on one CPU thread. The overhead includes requesting examples from the
syncer, reporting which ones were used, and loading the batches. Exits with 1 if the overhead exceeds 1 % of the step
time, or if a ten times larger dataset doubles the size or the resume time of the syncer's data state.
"""

import argparse
import json
import os
import sys
import tempfile
import time
import timeit
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from hf_diloco import Run, SyncerConfig
from hf_diloco.data.leases.ledger import DataLedger, DataState
from hf_diloco.data.readers.orders import epoch_order
from hf_diloco.protocol.data_records import DataSpec, StepData
from hf_diloco.protocol.messages import DataReport, DataRequest
from hf_diloco.protocol.syncer.membership.members import Member

NUM_LEARNERS = 8
STEP_SIZE = 4096
STEPS_BETWEEN_KILLS = 100
CONFIG = SyncerConfig()
MEMBERS = {who: Member(who, "", []) for who in range(NUM_LEARNERS)}
REQUEST = DataRequest(first_record=0, number=0, num_wanted=STEP_SIZE)


def train(directory: Path) -> None:
    """Train one learner, and save the CPU time spent on data distribution and on training steps."""
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

    from hf_diloco import DiLoCoCallback
    from hf_diloco.data.leases.cursor import DataCursor
    from hf_diloco.learner.data.client import DataClient
    from hf_diloco.learner.data.feed import SpanFeed

    seconds = {"data": 0.0, "steps": 0.0}

    def timed(function: Callable[..., Any], kind: str) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            started = time.thread_time()
            result = function(*args, **kwargs)
            seconds[kind] += time.thread_time() - started
            return result

        return call

    methods = {SpanFeed: ("commit", "next_batch", "_allot"), DataClient: ("report",), DataCursor: ("receive",)}
    for owner, names in methods.items():
        for name in names:
            setattr(owner, name, timed(getattr(owner, name), "data"))
    Trainer.training_step = timed(Trainer.training_step, "steps")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(0, 256, (320, 128))]
    config = LlamaConfig(
        vocab_size=256, hidden_size=256, intermediate_size=768, num_hidden_layers=4, num_attention_heads=4
    )
    arguments = TrainingArguments(
        str(directory), num_train_epochs=1, per_device_train_batch_size=4, use_cpu=True, save_strategy="no"
    )
    trainer = Trainer(LlamaForCausalLM(config), arguments, train_dataset=data, callbacks=[DiLoCoCallback()])
    trainer.train()
    (directory / f"{os.getpid()}.seconds").write_text(json.dumps([*seconds.values(), trainer.state.global_step]))


def half_an_epoch(spec: DataSpec) -> bytes:
    """Simulate half an epoch with periodic learner restarts, and return the serialized `DataLedger` state."""
    ledger = DataLedger(CONFIG)
    for who in MEMBERS:
        ledger.join(who, "first", spec)
    for turn in range(spec.epoch_size // 2 // STEP_SIZE):
        who = turn % NUM_LEARNERS
        if turn % (STEPS_BETWEEN_KILLS + 1) == 0:
            ledger.join(who, str(turn), spec)
        reader = ledger.state.readers[who]
        step = StepData(reader.num_records + 1, ledger.lease(who, REQUEST, MEMBERS, 0.0).spans)
        ledger.record(who, DataReport(first_record=reader.num_records, steps=(step,)))
        fragment = step.step % CONFIG.num_fragments
        ledger.merged(who, reader.incarnation, fragment, step.step, step.step - reader.merged_until[fragment])
    return msgspec.json.encode(ledger.state)


def resume(stored: bytes, spec: DataSpec) -> list[int]:
    """Restore the `DataLedger` and return the example indices that it assigns to a new learner's first step."""
    ledger = DataLedger(CONFIG, msgspec.json.decode(stored, type=DataState))
    order = epoch_order(ledger.join(0, "resumed", spec).spec, 0, spec.epoch_size)
    return [order(position) for span in ledger.lease(0, REQUEST, MEMBERS, 0.0).spans for position in range(*span)]


def main() -> int:
    results = []
    for size in (10**7, 10**8):
        spec = DataSpec("data", "random", size, STEP_SIZE, num_epochs=1)
        stored = half_an_epoch(spec)
        seconds = min(timeit.repeat(partial(resume, stored, spec), timer=time.process_time, number=1, repeat=5))
        results.append((len(stored), seconds))
        print(f"{size:,} examples: ledger {len(stored):,} bytes, resume to the first batch {seconds * 1e3:.1f} ms")
    with tempfile.TemporaryDirectory() as directory:
        command = [__file__, "--learner", directory]
        with Run(command, num_learners=2, gpus_per_learner=0, run_dir=Path(directory, "run")) as run:
            run.wait()
        learners = [json.loads(path.read_text()) for path in Path(directory).glob("*.seconds")]
    data, steps, count = map(sum, zip(*learners, strict=True))
    print(f"distribution {data / count * 1e3:.2f} ms of a step of {steps / count * 1e3:.0f} ms: {data / steps:.2%}")
    return int(data > 0.01 * steps or any(large > 2 * small for small, large in zip(*results, strict=True)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--learner", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    sys.exit(train(options.learner) if options.learner else main())
