"""Fine-tunes the last layer of a Hub model on `rows.json`, and fails once the machine has the file `~/fail`."""

import json
import sys
import time
from pathlib import Path

from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainerCallback, TrainingArguments


class Machine(TrainerCallback):
    def on_optimizer_step(self, *args, **kwargs):
        time.sleep(0.5)  # stands for a large model, and leaves the CPU to the other hosts
        if (Path.home() / "fail").exists():
            raise RuntimeError("the GPU has fallen off the bus")


rows = json.loads(Path("rows.json").read_text())
names = list({topic for _, topic in rows})
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
model = AutoModelForSequenceClassification.from_pretrained(sys.argv[1], id2label=dict(enumerate(names)))
for name, parameter in model.named_parameters():
    parameter.requires_grad_("layer.5.attention" in name or "pooler" in name or "classifier" in name)
data = [{**tokenizer(text), "labels": names.index(topic)} for text, topic in rows]
args = TrainingArguments(
    "out", max_steps=5000, learning_rate=3e-3, per_device_train_batch_size=6, use_cpu=True, report_to="none"
)
Trainer(model, args, train_dataset=data, processing_class=tokenizer, callbacks=[Machine()]).train()
