"""Compares the default wire format with bf16 on a real model, with real processes.

    python benchmarks/quality/real_traffic.py
    PYTHONPATH=/path/to/checkout/src python benchmarks/quality/real_traffic.py --only-default    # another release

Two learners train all 82 M weights of distilgpt2 with the callback, `accelerate launch`, RPC and the compiled kernels.
One is killed halfway, and replaced by a process with an empty directory. Prints the held-out loss, the traffic, the
time and the syncer's cost for each run, and exits with 1 if the default raises the loss by more than 0.5 %.
"""

import argparse
import json
import os
import random
import sys
import tempfile
import time
from pathlib import Path

import torch
from huggingface_hub import snapshot_download
from replacements import Fleet, documents
from tokenizers import Tokenizer

from hf_diloco.storage.tape import read_events

MODEL = "distilbert/distilgpt2"
_BLOCK_SIZE = 32


def write_data(model: Path, path: Path, num_rows: int) -> None:
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    texts = random.Random(0).sample(list(documents(5)), 4 * num_rows)
    rows = [tokenizer.encode(" ".join(text.split())).ids[:_BLOCK_SIZE] for text in texts]
    torch.save(torch.tensor([row for row in rows if len(row) == _BLOCK_SIZE][:num_rows]), path)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=32)
    parser.add_argument("--lr", type=float, default=5e-5)
    parser.add_argument("--sync-every", default="auto", help="the syncer's option")
    parser.add_argument("--batch-seconds", type=float, default=0.0, help="added to each batch, which frees the CPU")
    parser.add_argument("--only-default", action="store_true", help="leave out the run in bf16")
    parser.add_argument("--keep", type=Path, help="a new directory in which to keep the runs and their logs")
    options = parser.parse_args()
    model = Path(snapshot_download(MODEL, allow_patterns=["config.json", "tokenizer.json", "model.safetensors"]))
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", TOKENIZERS_PARALLELISM="false")
    losses = {}
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch, "rows.pt")
        write_data(model, data, 64 + 2 * options.steps)  # the held-out rows and one epoch
        for wire_format in ("auto",) if options.only_default else ("auto", "bf16"):
            directory = Path(options.keep or scratch, wire_format).resolve()
            arguments = [str(one) for one in (model, data, options.steps, options.lr)]
            fleet = Fleet(directory, arguments, options.batch_seconds, "real_traffic_train.py")
            started_at = time.monotonic()
            flags = ["--wire-format", wire_format, "--sync-every", options.sync_every]
            losses[wire_format] = fleet.train(kills=[(1,)], syncer_flags=flags)
            status = json.loads((directory / "syncer" / "run" / "status.json").read_text())
            events = read_events(directory / "syncer" / "run" / "tape.jsonl")
            num_damped = sum(bool(getattr(event, "damping", None)) for event in events)
            print(
                f"{wire_format}: loss {losses[wire_format]:.4f}, {status['bytes_received'] / 1e9:.2f} GB up and "
                f"{status['bytes_sent'] / 1e9:.2f} GB down in {status['merges']} merges ({num_damped} damped), "
                f"{time.monotonic() - started_at:.0f} s. The syncer used {fleet.syncer_cpu_seconds:.0f} s of CPU "
                f"and {fleet.syncer_peak_bytes / 1e9:.2f} GB.",
                flush=True,
            )
    return 0 if options.only_default or losses["auto"] <= 1.005 * losses["bf16"] else 1


if __name__ == "__main__":
    sys.exit(main())
