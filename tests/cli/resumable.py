"""An unedited script that resumes from its last checkpoint. It logs each step's learning rate and examples."""

import os
import time

import torch
from transformers import Trainer, TrainingArguments

from hf_diloco import last_checkpoint

SIZE = 40_000


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(4, 4), torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))

    def forward(self, input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(0.1)  # leaves the CPU to the other processes
        self.examples = input_ids.flatten().tolist()
        return {"loss": self.layers(torch.arange(4)).square().mean()}


class LoggingSGD(torch.optim.SGD):
    def step(self, closure=None):
        with open(f"steps-{os.environ['HF_DILOCO_LEARNER_ID']}", "a") as file:
            print(self.param_groups[0]["lr"], *model.examples, file=file)
        return super().step(closure)


torch.manual_seed(0)
model = Model()
arguments = TrainingArguments(
    "out", max_steps=SIZE, per_device_train_batch_size=2, lr_scheduler_type="constant", use_cpu=True,
    report_to="none", save_strategy="no", disable_tqdm=True,
)  # fmt: skip
data = [{"input_ids": [number]} for number in range(SIZE)]
optimizer = LoggingSGD(model.parameters(), lr=1e-4, momentum=0.5)
trainer = Trainer(model, arguments, train_dataset=data, optimizers=(optimizer, None))
trainer.train(resume_from_checkpoint=last_checkpoint(trainer.args.output_dir))
