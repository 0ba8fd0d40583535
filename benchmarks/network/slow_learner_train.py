"""A plain Trainer script for slow_learner.py. It sleeps through most of each step, as if it waited for a device."""

import sys
import time

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainingArguments, set_seed


class Regression(nn.Module):
    """Linear layers that learn the identity."""

    def __init__(self, width: int, num_layers: int, step_seconds: float) -> None:
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(width, width) for _ in range(num_layers)))
        self._step_seconds = step_seconds
        self._began_at = 0.0

    def forward(self, inputs: Tensor) -> dict[str, Tensor]:
        time.sleep(max(self._began_at + self._step_seconds - time.monotonic(), 0))
        self._began_at = time.monotonic()
        return {"loss": nn.functional.mse_loss(self.layers(inputs), inputs)}


if __name__ == "__main__":
    width, num_layers, num_steps = map(int, sys.argv[1:4])
    set_seed(0)
    model = Regression(width, num_layers, float(sys.argv[4]))
    dataset = [{"inputs": row} for row in torch.randn(8 * num_steps, width)]
    arguments = TrainingArguments(
        sys.argv[5],
        max_steps=num_steps,
        per_device_train_batch_size=2,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    Trainer(model=model, args=arguments, train_dataset=dataset).train()
