"""A plain Trainer script that teaches a small Llama to count."""

import os
import signal
from dataclasses import dataclass

import torch
from transformers import HfArgumentParser, LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

VOCAB_SIZE = 64
BATCH_SIZE = 16


@dataclass
class Job:
    lora: bool = False
    kills_learner: bool = False


class KillOnce(TrainerCallback):
    """Kills the first process of learner 1, once the run has merged some of its steps."""

    def on_log(self, args, state, control, logs, **kwargs):
        is_first_process = os.environ["HF_DILOCO_LEARNER_ID"] == "1" and not os.path.exists("killed")
        if is_first_process and logs.get("diloco/merged_fraction", 0) > 0:
            open("killed", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)


def make_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=VOCAB_SIZE, initializer_range=0.1, use_cache=False, **sizes))


def make_rows(count):
    starts = torch.randint(VOCAB_SIZE, (count, 1), generator=torch.Generator().manual_seed(count))
    return (starts + torch.arange(8)) % VOCAB_SIZE


if __name__ == "__main__":
    job, args = HfArgumentParser((Job, TrainingArguments)).parse_args_into_dataclasses()
    model = make_model()
    if job.lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))
    rows = [{"input_ids": row, "labels": row} for row in make_rows(4000)]
    trainer = Trainer(model, args, train_dataset=rows, callbacks=[KillOnce()] if job.kills_learner else [])
    trainer.train()
    print("trained on", trainer.model.device)
    trainer.save_model()
