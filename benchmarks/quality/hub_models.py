"""Compare four learners with data-parallel training when fine-tuning two Hub models at their usual rates.

    python benchmarks/quality/hub_models.py

"topics" trains all weights of MiniLM, including its embeddings, to predict the subject label of a definition in the
dictionary. "lora" trains an adapter of SmolLM2-135M on the definitions. The learners run the real protocol in virtual
time. The exit code is 1 if they make less than 0.9 of the baseline's progress. Needs dict-gcide.
"""

from __future__ import annotations

import argparse
import gzip
import random
import re
import sys
from dataclasses import replace
from functools import cache

import peft
import torch
import transformers
from quality import MIN_PROGRESS
from quality_tasks import DICTIONARY, Examples, Learner, Task
from torch import Tensor

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.clipping import CombinedClipping
from hf_diloco.model.adapters import adapter_parameter_names
from hf_diloco.simulate.real_size import RealSize
from hf_diloco.simulate.virtual_run import Speed, VirtualRun

MODELS = {"topics": "sentence-transformers/all-MiniLM-L6-v2", "lora": "HuggingFaceTB/SmolLM2-135M-Instruct"}
TASKS = {
    "topics": Task(num_steps=60, first_lr=5e-5, num_held_out=400),
    "lora": Task(num_steps=40, first_lr=2e-4, num_held_out=32, batch_size=1),
}
TOPICS = ["Bot.", "Chem.", "Med.", "Anat.", "Law", "Naut.", "Mus.", "Arch.", "Min.", "Mil."]
NUM_LEARNERS = 4


@cache
def examples(kind: str) -> Examples:
    text = " ".join(gzip.decompress(DICTIONARY.read_bytes()).decode("ascii", "ignore").split())
    labels = "|".join(map(re.escape, TOPICS))
    found = random.Random(0).sample(re.findall(rf"\(({labels})\) ([^()]{{130}})", text), 2000)
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODELS[kind])
    texts = [body if kind == "topics" else f"({topic}) {body}" for topic, body in found]
    ids = tokenizer(texts, max_length=20, truncation=True, padding="max_length", return_tensors="pt").input_ids
    return ids, torch.tensor([TOPICS.index(topic) for topic, _ in found]) if kind == "topics" else ids


def load_model(kind: str) -> torch.nn.Module:
    torch.manual_seed(0)
    if kind == "topics":
        return transformers.AutoModelForSequenceClassification.from_pretrained(MODELS[kind], num_labels=len(TOPICS))
    model = transformers.AutoModelForCausalLM.from_pretrained(MODELS[kind], dtype=torch.float32)
    return peft.get_peft_model(model, peft.LoraConfig(r=16, lora_alpha=32))


class HubLearner(Learner):
    """Trains with PyTorch instead of the C implementation. ``rows`` has the indices of each step's examples."""

    def __init__(self, kind: str, rows: Tensor) -> None:
        self.model = load_model(kind).eval()
        self.weights = {name: weight for name, weight in self.model.named_parameters() if weight.requires_grad}
        self.adapters = adapter_parameter_names(self.model)
        self.num_tokens = 0
        self._task = replace(TASKS[kind], num_steps=len(rows))
        self._peak_lr = self._task.first_lr
        self._data = zip(*(part[rows] for part in examples(kind)), strict=True)
        self._held_out = [part[-self._task.num_held_out :] for part in examples(kind)]
        self._clipping = CombinedClipping()
        self._optimizers = [torch.optim.AdamW(self.weights.values(), fused=True)]

    def backward(self, inputs: Tensor, targets: Tensor) -> None:
        self.model.zero_grad()
        self.model(input_ids=inputs, labels=targets).loss.backward()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        inputs, targets = self._held_out
        return float(self.model(input_ids=inputs, labels=targets).loss)


def measure_progress(kind: str, num_steps: int | None) -> float:
    """Print the held-out losses, and return their fall relative to that of data-parallel training."""
    task = replace(TASKS[kind], num_steps=num_steps or TASKS[kind].num_steps)
    rows = torch.arange(task.num_steps * NUM_LEARNERS * task.batch_size).view(task.num_steps, NUM_LEARNERS, -1)
    learners = [HubLearner(kind, own) for own in rows.unbind(1)]
    initial = learners[0].held_out_loss()
    config = SyncerConfig(total_steps=task.num_steps, expected_learners=NUM_LEARNERS)
    size = RealSize(10**9).adapter(rank=16) if kind == "lora" else RealSize(10**9)
    run = VirtualRun(config, learners, [Speed(bytes_per_second=10e9 / 8)] * NUM_LEARNERS, stands_for=size)
    run.run()
    for name, value in run.state.tensors().items():
        learners[0].weights[name].data.copy_(value)
    baseline = HubLearner(kind, rows.flatten(1))
    baseline.train_alone()
    ours, theirs = learners[0].held_out_loss(), baseline.held_out_loss()
    progress = (initial - ours) / (initial - theirs)
    print(f"{kind}: from {initial:.3f} to {ours:.3f}, baseline {theirs:.3f}, progress {progress:.2f}", flush=True)
    print(f"  mean interval: {run.mean_interval:.1f} steps", flush=True)
    return progress


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--steps", type=int, choices=range(1, 101), metavar="1..100")
    options = parser.parse_args()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    return int(min(measure_progress(kind, options.steps) for kind in options.only) < MIN_PROGRESS)


if __name__ == "__main__":
    sys.exit(main())
