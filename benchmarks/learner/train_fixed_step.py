"""Training script for benchmarks/learner/kills.py, which trains a Llama with 25 M parameters at a fixed step time.

Each step processes 64 random tokens and sleeps for half a second (one third in the forward pass and two thirds in the
backward pass). Sleeping simulates an accelerator, so that the two learners do not compete for the CPU.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import sys
import time
from collections.abc import Callable
from datetime import timedelta

import torch
from torch import nn
from transformers import LlamaConfig, LlamaForCausalLM

REST_SECONDS = 0.5
TOKENS = 64
NUM_FRAGMENTS = 8
SYNC_EVERY = 24


class Log:
    """Writes one timestamped line per event."""

    def __init__(self, path: str) -> None:
        self._file = open(path, "a", buffering=1)  # noqa: SIM115

    def say(self, **fields: object) -> None:
        self._file.write(json.dumps({"at": time.time(), **fields}) + "\n")


def make_model() -> LlamaForCausalLM:
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=4096, hidden_size=512, intermediate_size=1024, num_hidden_layers=8, num_attention_heads=8,
        num_key_value_heads=8, max_position_embeddings=256, tie_word_embeddings=False,
    )  # fmt: skip
    model = LlamaForCausalLM(config)
    forward = REST_SECONDS / 3 / len(model.model.layers)

    def rest(_module: nn.Module, _args: object, output: torch.Tensor | tuple[torch.Tensor, ...]) -> None:
        time.sleep(forward)
        hidden = output[0] if isinstance(output, tuple) else output
        hidden.register_hook(lambda _gradient: time.sleep(2 * forward))

    for layer in model.model.layers:
        layer.register_forward_hook(rest)
    return model


def with_hf_diloco(model: nn.Module, optimizer: torch.optim.Optimizer, step: Callable[[], None], log: Log) -> None:
    from accelerate import Accelerator

    from hf_diloco import DiLoCo

    accelerator = Accelerator(cpu=True)
    model, optimizer = accelerator.prepare(model, optimizer)
    with DiLoCo(accelerator, model, optimizer, total_steps=100_000) as diloco:
        log.say(healed=True)
        while diloco.step():
            step()


def with_torchft(model: nn.Module, optimizer: torch.optim.Optimizer, step: Callable[[], None], log: Log) -> None:
    from torch.distributed import TCPStore
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    layers = list(model.model.layers)
    parts = [nn.ModuleList([layer]) for layer in layers]
    parts[0].append(model.model.embed_tokens)
    parts[-1].extend([model.model.norm, model.lm_head])
    outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.7, nesterov=True) for part in parts]

    def load(state: dict[str, dict[str, object]]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        log.say(healed=True)

    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=30)), load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1, use_async_quorum=False, timeout=timedelta(seconds=60), rank=0, world_size=1,
        store_addr="127.0.0.1", store_port=store.port, hostname="127.0.0.1",
        replica_id=f"replica_{os.environ['HF_DILOCO_LEARNER_ID']}",
    )  # fmt: skip
    with DiLoCo(manager, parts, optimizer, outer, sync_every=SYNC_EVERY) as diloco:
        for index, fragment in enumerate(diloco._fragments):

            def perform_sync(inner: Callable[[], bool] = fragment.perform_sync, index: int = index) -> bool:
                committed = inner()
                log.say(fragment=index, committed=committed)
                return committed

            fragment.perform_sync = perform_sync
        while True:
            step()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("system", choices=("hf-diloco", "torchft"))
    parser.add_argument("--log", required=True, help="%%d in it becomes the number of the learner")
    parser.add_argument("--standby", action="store_true", help="import torchft, then wait for the end of stdin")
    options = parser.parse_args()
    if options.standby:
        importlib.import_module("torchft.local_sgd")
        sys.stdin.read()
    log = Log(options.log.replace("%d", os.environ["HF_DILOCO_LEARNER_ID"]))
    log.say(pid=os.getpid())
    torch.set_num_threads(1)
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    generator = torch.Generator().manual_seed(os.getpid())

    def step() -> None:
        ids = torch.randint(0, 4096, (1, TOKENS), generator=generator)
        model(input_ids=ids, labels=ids).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        log.say(step=True)

    {"hf-diloco": with_hf_diloco, "torchft": with_torchft}[options.system](model, optimizer, step, log)


if __name__ == "__main__":
    main()
