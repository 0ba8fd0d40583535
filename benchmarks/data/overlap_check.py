"""Measure the cost and the accuracy of the check for overlap between learners.

    python benchmarks/data/overlap_check.py

The cost is the CPU time that the learner and the syncer together spend on the check, against a training step of a Llama
with 3.5 M parameters on one CPU thread. It is taken at the start of a run, when every example is still reported.
For the accuracy and the size of the sample, two scripted learners have 20 % of their examples in common.
Exits with 1 if the check costs over 1 % of a step, is off by over 5 points, or needs more memory in a longer run.
"""

import argparse
import sys
import time
import timeit
from types import SimpleNamespace

import msgspec
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from hf_diloco.data.overlap.sample import SAMPLE_SIZE
from hf_diloco.learner.data.overlap import OverlapReporter
from hf_diloco.protocol.message_json import from_wire, to_wire
from hf_diloco.protocol.messages import TrainedExamples
from hf_diloco.syncer.data.overlap import OverlapCheck

PLANTED_SHARE = 0.2
NUM_TIMED_STEPS = 400


def new_check() -> OverlapCheck:
    """Return the syncer's check for a run without data distribution. Its warnings are discarded."""
    return OverlapCheck(SimpleNamespace(send=lambda *_: None), SimpleNamespace(warn=lambda *_: None), tuple)


def new_reporter(check: OverlapCheck, learner_id: int) -> OverlapReporter:
    def send(report: TrainedExamples) -> bool:
        check.take(learner_id, from_wire(to_wire(report)))
        return True

    return OverlapReporter(torch.nn.Identity(), send)


def random_batch(batch_size: int, length: int) -> dict[str, torch.Tensor]:
    tokens = torch.randint(256, (batch_size, length))
    return {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": tokens}


def check_seconds(batch_size: int, length: int) -> float:
    """Return the CPU time of the check per step."""
    reporter, seconds = new_reporter(new_check(), 0), 0.0
    for _ in range(NUM_TIMED_STEPS):
        batch = random_batch(batch_size, length)
        started = time.process_time()
        reporter.observe(batch)
        reporter.step()
        seconds += time.process_time() - started
    return seconds / NUM_TIMED_STEPS


def step_seconds(batch_size: int, length: int) -> float:
    """Return the CPU time of the fastest of several forward and backward passes."""
    config = LlamaConfig(
        vocab_size=256, hidden_size=256, intermediate_size=768, num_hidden_layers=4, num_attention_heads=4
    )
    model, batch = LlamaForCausalLM(config), random_batch(batch_size, length)
    return min(timeit.repeat(lambda: model(**batch).loss.backward(), timer=time.process_time, number=1, repeat=5))


def planted_run(num_examples: int) -> OverlapCheck:
    check, size = new_check(), num_examples // 2
    for learner_id in range(2):
        reporter = new_reporter(check, learner_id)
        examples = torch.randperm(size) + learner_id * round((1 - PLANTED_SHARE) * size)
        for batch in examples[:, None].split(256):
            reporter.observe({"input_ids": batch})
            reporter.step()
        reporter.finish()
    check.measure()
    return check


def main() -> int:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    cost, step = check_seconds(4, 128), step_seconds(4, 128)
    print(f"4 x 128 tokens: check {cost * 1e3:.3f} ms of a step of {step * 1e3:.0f} ms: {cost / step:.2%}")
    print(f"16 x 4,096 tokens: check {check_seconds(16, 4096) * 1e3:.3f} ms")
    has_missed = cost > 0.01 * step
    for num_examples in (20_000, 200_000, 2_000_000):
        check = planted_run(num_examples)
        sample, overlap = check.snapshot(), check.latest
        print(
            f"{num_examples:,} examples: shared {overlap.shared:.1%}, unexplained repeats {overlap.unexplained:.1%}, "
            f"{sample.num_entries:,} entries in {len(msgspec.json.encode(sample)):,} bytes"
        )
        has_missed |= abs(overlap.shared - PLANTED_SHARE) > 0.05 or sample.num_entries > SAMPLE_SIZE
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
