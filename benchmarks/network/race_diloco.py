"""hf-diloco for race.py: a Trainer with the callback under `accelerate launch`. This file is also the training script.

A replacement has no checkpoint, so its optimizer starts from the run's summary.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from accelerate.utils import extract_model_from_parallel
from emulated_hosts import CLI, Hosts
from race_machine import BATCH_SIZE, BLOCKS_PER_STEP, Machine, Retained, warm_up
from race_scenario import BATCHES_PER_STEP, MACHINES, SERVER, SERVER_ADDRESS, Entry
from torch import Tensor, nn
from torch.utils.data import StackDataset
from transformers import Trainer, TrainingArguments

from hf_diloco import DiLoCoCallback
from hf_diloco.storage.events import Layout, Round, Start
from hf_diloco.storage.tape import read_events

_IMPORT_DEADLINE_SECONDS = 600


def prepare(hosts: Hosts, entry: Entry) -> None:
    """Start the syncer, and let all learners and their replacements import their libraries."""
    place = ["--listen", SERVER_ADDRESS, "--run-dir", "run"]
    hosts.start(SERVER, [*CLI, "syncer", *place, *entry.settings["syncer"].split()])
    hosts.wait_until((hosts.directory / "run" / "status.json").exists, "the syncer", _IMPORT_DEADLINE_SECONDS)
    command = [sys.executable, "-m", "accelerate.commands.launch", "--num_processes=1", __file__, entry.as_argument()]
    variables = {"HF_DILOCO_SYNCER": SERVER_ADDRESS, "HF_DILOCO_TOKEN_FILE": "run/token", "HF_DILOCO_TRANSPORT": "rpc"}
    imported = hosts.directory / "imported"
    for index in (*MACHINES, *(kill.machine for kill in entry.kills)):
        hosts.start_ahead(index, command, HF_DILOCO_LEARNER_ID=index, **variables)
        hosts.wait_until(imported.exists, "a learner's imports", _IMPORT_DEADLINE_SECONDS)
        imported.unlink()


def start_machine(hosts: Hosts, index: int, entry: Entry) -> None:
    hosts.release(index)


def read_retained(directory: Path) -> list[Retained]:
    """Return the merged batches after each merge on the event tape, as the mean over the fragments."""
    events = list(read_events(directory / "run" / "tape.jsonl"))
    start = next(event for event in events if isinstance(event, Start))
    layout = next(event for event in events if isinstance(event, Layout))
    tape_began_at = start.time - start.seconds - time.time() + time.monotonic()
    retained, num_examples = [], 0.0
    for event in events:
        if isinstance(event, Round):
            num_examples += sum(one.examples for one in event.participants) / layout.num_fragments
            retained.append(Retained(tape_began_at + event.seconds, num_examples / BATCH_SIZE))
    return retained


def train(entry: Entry) -> None:
    # Its RPC helper starts while the script loads its model.
    callback = DiLoCoCallback()
    machine = Machine(entry)

    class SlowedTrainer(Trainer):
        def training_step(self, model: nn.Module, inputs: dict[str, Tensor], *args: Any, **kwargs: Any) -> Tensor:
            with machine.slowed(inputs["input_ids"]):
                return super().training_step(model, inputs, *args, **kwargs)

    args = TrainingArguments(
        f"output-{os.getpid()}",
        max_steps=entry.steps,
        per_device_train_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=BATCHES_PER_STEP,
        learning_rate=entry.settings["learning_rate"],
        warmup_steps=entry.warmup_steps,
        seed=entry.seed,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    blocks = machine.blocks[: entry.steps * BLOCKS_PER_STEP]
    dataset = StackDataset(input_ids=blocks, labels=blocks)
    SlowedTrainer(machine.model, args, train_dataset=dataset, callbacks=[callback]).train()
    machine.finish()


if __name__ == "__main__":
    warm_up()
    # Accelerate imports DeepSpeed here, if it happens to be installed.
    extract_model_from_parallel(nn.Identity())
    Path("imported").touch()
    input()
    train(Entry(**json.loads(sys.argv[1])))
