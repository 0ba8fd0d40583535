"""Trains with the loader of a data library, and records the examples of each rank.

The data is in the parent of ``--result``. Each example is a number, which its two tokens encode.
"""

import argparse
import contextlib
import json
import os
import sys
import tempfile
from pathlib import Path
from unittest.mock import MagicMock

import datasets
import torch
import torch.distributed as dist
from datasets.distributed import split_dataset_by_node
from filelock import FileLock
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

from hf_diloco import DiLoCoCallback, shard_dataset

LIBRARIES = Path(sys.prefix) / "loader-libraries"
NUM_FILES, NUM_EXAMPLES, BATCH_SIZE = 16, 640, 8


def collate(rows):
    return {"input_ids": torch.tensor([divmod(int(row["number"]), 256) for row in rows])}


def mosaic(directory, num_workers, write):
    for name in ("vision", "multimodal", "text"):  # ready-made datasets, which need torchvision or Transformers 4
        sys.modules[f"streaming.{name}"] = MagicMock()
    import streaming

    def write_files():
        with streaming.MDSWriter(out=str(directory), columns={"number": "int"}, size_limit=1024) as writer:
            for number in range(NUM_EXAMPLES):
                writer.write({"number": number})

    write(write_files)
    dataset = streaming.StreamingDataset(local=str(directory), shuffle=True, batch_size=BATCH_SIZE)
    return DataLoader(dataset, BATCH_SIZE, collate_fn=collate, num_workers=num_workers)


def litdata(directory, num_workers, write):
    from litdata import StreamingDataLoader, StreamingDataset
    from litdata.streaming.writer import BinaryWriter

    def write_files():
        writer = BinaryWriter(str(directory), chunk_size=NUM_EXAMPLES // NUM_FILES)
        for number in range(NUM_EXAMPLES):
            writer[number] = {"number": number}
        writer.done()
        writer._merge_no_wait()  # merge() would wait for the files of the other ranks

    write(write_files)
    dataset = StreamingDataset(str(directory), shuffle=True)
    return StreamingDataLoader(dataset, batch_size=BATCH_SIZE, collate_fn=collate, num_workers=num_workers)


def webdataset(directory, num_workers, write):
    import webdataset as wds

    files = [str(directory / f"{index}.tar") for index in range(NUM_FILES)]

    def write_files():
        for index, file in enumerate(files):
            with wds.TarWriter(file) as writer:
                # Each rank's part lasts for the whole run, even if its learner takes nearly all steps.
                for number in range(index, 3 * NUM_EXAMPLES, NUM_FILES):
                    writer.write({"__key__": str(number), "number": str(number).encode()})

    write(write_files)
    dataset = wds.WebDataset(files, shardshuffle=NUM_FILES, nodesplitter=wds.split_by_node).shuffle(100)
    dataset = shard_dataset(dataset, num_shards=2)
    return DataLoader(dataset, BATCH_SIZE, collate_fn=collate, num_workers=num_workers)


def torchdata(directory, num_workers, write):
    """Return a stream that is split by rank. Accelerate turns its loader into a ``StatefulDataLoader``."""
    stream = datasets.Dataset.from_dict({"number": range(NUM_EXAMPLES)}).to_iterable_dataset(NUM_FILES)
    stream = split_dataset_by_node(stream, int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1)))
    return DataLoader(stream, BATCH_SIZE, collate_fn=collate, num_workers=num_workers)


def torchdata_table(directory, num_workers, write):
    from torchdata.stateful_dataloader import StatefulDataLoader

    rows = [{"number": number} for number in range(NUM_EXAMPLES)]
    loader = StatefulDataLoader(rows, BATCH_SIZE, shuffle=True, collate_fn=collate, num_workers=num_workers)
    loader.state_dict()  # opens an iterator
    return loader


class Model(torch.nn.Embedding):
    def __init__(self):
        super().__init__(256, 4)
        self.examples = []

    def forward(self, input_ids):
        self.examples += (256 * input_ids[:, 0] + input_ids[:, 1]).tolist()
        return {"loss": super().forward(input_ids).square().mean()}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--library")
    parser.add_argument("--num_workers", type=int)
    parser.add_argument("--max_steps", type=int)
    parser.add_argument("--result", type=Path)
    parser.add_argument("--output_dir")
    options = parser.parse_known_args()[0]
    path, learner_id = options.result.parent, int(os.environ["HF_DILOCO_LEARNER_ID"])
    sys.path.append(str(LIBRARIES))
    os.environ.update(LITDATA_DISABLE_VERSION_CHECK="1", AWS_EC2_METADATA_DISABLED="true")
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "save_strategy": "no"}
    arguments = TrainingArguments(options.output_dir, max_steps=options.max_steps, num_train_epochs=2, **quiet)
    model = Model()
    trainer = Trainer(model, arguments, train_dataset=[0], callbacks=[DiLoCoCallback()])
    directory = path / f"data-{learner_id}"  # each learner has its own copy, as on two hosts

    def write(write_files):
        if arguments.process_index == 0:
            directory.mkdir()
            write_files()
        trainer.accelerator.wait_for_everyone()

    # Jobs of Mosaic Streaming that start at the same moment on one host can choose the same shared memory.
    lock = FileLock(Path(tempfile.gettempdir(), "hf-diloco-test-loaders.lock"))
    with lock if arguments.process_index == 0 else contextlib.nullcontext():
        loader = globals()[options.library](directory, options.num_workers, write)
    if options.library == "torchdata":
        trainer.accelerator.dataloader_config.use_stateful_dataloader = True
        loader = trainer.accelerator.prepare(loader)
        assert type(loader.base_dataloader).__name__ == "StatefulDataLoader"
    trainer.get_train_dataloader = lambda: loader
    trainer.train()
    (path / f"examples-{learner_id}-{arguments.process_index}.json").write_text(json.dumps(model.examples))
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
