"""A cheaper examples/quickstart.py, so that a notice of 15 s suffices on busy cores. It does not import hf-diloco."""

import os
import sys
import time

from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)


class Gate(TrainerCallback):
    """Holds learner 0 while a file exists, so that it cannot finish the run while other pods are being replaced."""

    def on_step_end(self, args, state, control, **kwargs):
        while os.environ["HF_DILOCO_LEARNER_ID"] == "0" and state.global_step >= 60 and os.path.exists("/hub/gate"):
            time.sleep(0.1)


if __name__ == "__main__":
    sys.path.append("examples")
    from quickstart import MODEL, load_lines

    set_seed(42)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    model = AutoModelForSequenceClassification.from_pretrained(
        MODEL, id2label={0: "code", 1: "comment"}, num_hidden_layers=1
    )
    model.base_model.embeddings.requires_grad_(False)
    dataset = load_lines().map(lambda batch: tokenizer(batch["text"], truncation=True, max_length=16), batched=True)
    args = TrainingArguments("/out/model", num_train_epochs=4, per_device_train_batch_size=16, learning_rate=1e-3)
    trainer = Trainer(model=model, args=args, train_dataset=dataset, processing_class=tokenizer, callbacks=[Gate()])
    trainer.train()
    trainer.save_model()
