"""Fine-tune a Hub model to classify lines from Python's standard library as comments or code.

This is an ordinary Trainer script. It does not import hf-diloco, because the launcher adds the callback:

    hf-diloco launch --num-learners 2 examples/quickstart.py
"""

import argparse
import os
import sysconfig
from pathlib import Path

from datasets import Dataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments, set_seed

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
NUM_EXAMPLES = 800


def load_lines(num_examples: int = NUM_EXAMPLES) -> Dataset:
    lines = []
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")):
        lines += [line.strip() for line in path.read_text(encoding="utf-8").splitlines()]
    code = [line for line in lines if " = " in line and "#" not in line]
    comments = [line[2:] for line in lines if line.startswith("# ") and len(line) > 30]
    per_label = num_examples // 2
    stride = max(min(len(comments) // per_label, 10), 1)  # spreads the examples over many modules
    return Dataset.from_list(
        [
            {"text": text, "label": label}
            for label, texts in enumerate([code, comments])
            for text in texts[::stride][:per_label]
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--num_examples", type=int, default=NUM_EXAMPLES)
    parser.add_argument("--output_dir", default="runs/classifier")
    options = parser.parse_args()
    print("pid", os.getpid(), flush=True)  # docs/quickstart.md uses it to kill a learner

    set_seed(42)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, id2label={0: "code", 1: "comment"})
    dataset = load_lines(options.num_examples)
    dataset = dataset.map(lambda batch: tokenizer(batch["text"], truncation=True, max_length=16), batched=True)
    args = TrainingArguments(
        options.output_dir,
        num_train_epochs=options.epochs,
        per_device_train_batch_size=8,
        gradient_accumulation_steps=2,  # two learners take one batch each
        learning_rate=3e-4,
    )
    trainer = Trainer(model=model, args=args, train_dataset=dataset, processing_class=tokenizer)
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
