"""A Trainer script that pauses at step 16 while `PAUSE_FILE` exists. Usage: `ray_finetune.py MODEL PAUSE_FILE`."""

import os
import sys
import time

import transformers

NOUNS = ("film", "book", "meal", "trip", "song", "game", "show", "room")
ADJECTIVES = (("awful", "boring", "bad", "terrible"), ("great", "lovely", "good", "wonderful"))


class Pause(transformers.TrainerCallback):
    def on_optimizer_step(self, *args, **kwargs):
        time.sleep(0.3)

    def on_step_begin(self, args, state, control, **kwargs):
        while state.global_step >= 16 and os.path.exists(sys.argv[2]):
            time.sleep(0.2)


transformers.set_seed(0)
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
model = transformers.AutoModelForSequenceClassification.from_pretrained(sys.argv[1], num_labels=2)
model.base_model.embeddings.requires_grad_(False)
examples = [
    {**tokenizer(f"the {noun} was {adjective}"), "label": label}
    for noun in NOUNS
    for label, adjectives in enumerate(ADJECTIVES)
    for adjective in adjectives
]
args = transformers.TrainingArguments("out", max_steps=40, learning_rate=1e-4, save_strategy="no", use_cpu=True)
trainer = transformers.Trainer(model, args, train_dataset=examples, processing_class=tokenizer, callbacks=[Pause()])
trainer.train()
trainer.save_model()
