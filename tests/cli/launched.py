"""Training script used by test_launch.py."""

import os
import signal
import sys
import time
from pathlib import Path

if "--fail" in sys.argv:
    sys.exit("a mistake in the script")
if "--refused" in sys.argv:
    sys.exit(78)
if "--without-us" in sys.argv:
    sys.exit(0)
if "--deaf" in sys.argv:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    print("deaf", flush=True)
    while True:
        time.sleep(1)
if "--one-life" in sys.argv:
    mark = Path(f"lived-{os.environ['HF_DILOCO_LEARNER_ID']}")
    while mark.exists():  # the restarted process never reaches training
        time.sleep(1)
    mark.touch()

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from hf_diloco import DiLoCoCallback, DiLoCoPlugin, shard_dataset


def wait_at(gate: str) -> None:
    """Block until the test deletes the file `gate-<learner id>-<gate>`, if it exists."""
    while Path(f"gate-{os.environ['HF_DILOCO_LEARNER_ID']}-{gate}").exists():
        time.sleep(0.02)


class Pace(TrainerCallback):
    """A callback that slows down steps (--slow) or prints enough output to fill a disk (--chatty)."""

    def on_step_begin(self, args, state, *others, **kwargs) -> None:
        wait_at(str(state.global_step))
        print("x" * 5000 if "--chatty" in sys.argv else "", end="", flush=True)

    def on_pre_optimizer_step(self, *args, **kwargs) -> None:
        time.sleep(0.1 if "--slow" in sys.argv else 0)


class Normalized(LlamaForCausalLM):
    """A model with batch norm running statistics, selected by the `--batch-norm` flag."""

    def __init__(self, config: LlamaConfig) -> None:
        super().__init__(config)
        self.batch_norm = torch.nn.BatchNorm1d(config.vocab_size)

    def forward(self, input_ids, attention_mask=None, labels=None, **other):
        output = super().forward(input_ids, attention_mask, labels=labels, **other)
        self.batch_norm(output.logits.flatten(0, 1))
        return output


def main() -> None:
    learner, shards = os.environ["HF_DILOCO_LEARNER_ID"], os.environ["HF_DILOCO_NUM_SHARDS"]
    arguments, world = " ".join(sys.argv[1:]), os.environ.get("WORLD_SIZE", "1")
    # The ranks share an unbuffered log, to which `print` would write the text and the newline separately.
    sys.stdout.write(f"arguments {arguments} of learner {learner} of {shards}, world size {world}\n")
    sys.stdout.flush()
    torch.manual_seed(0)
    is_other = "--other-model-at" in sys.argv and sys.argv[sys.argv.index("--other-model-at") + 1] == learner
    config = LlamaConfig(
        vocab_size=48 if is_other else 32, hidden_size=16, intermediate_size=32, num_hidden_layers=2,
        num_attention_heads=2, num_key_value_heads=1, bos_token_id=0, eos_token_id=0,
    )  # fmt: skip
    if "--large" in sys.argv:
        config.vocab_size = 66_000  # two matrices with more than a million parameters each
    # One partition has enough examples for a short run, which thus succeeds however little the other learner trains.
    rows = torch.randint(0, 32, (8192, 16)).tolist()
    data = [{"input_ids": row, "labels": row} for row in rows]
    args = TrainingArguments(
        "out", max_steps=int(sys.argv[sys.argv.index("--steps") + 1]), per_device_train_batch_size=2,
        use_cpu=True, save_strategy="no", report_to="none", disable_tqdm=True, logging_steps=50,
    )  # fmt: skip
    wait_at("join")
    model = (Normalized if "--batch-norm" in sys.argv else LlamaForCausalLM)(config)
    plugin = None
    if "--mixed" in sys.argv and "HF_DILOCO_TRANSPORT" not in os.environ:  # the test run may select one for all
        plugin = DiLoCoPlugin(transport=("rpc", "direct")[int(learner) % 2])
    Trainer(model, args, train_dataset=shard_dataset(data), callbacks=[Pace(), DiLoCoCallback(plugin)]).train()


if __name__ == "__main__":
    main()
