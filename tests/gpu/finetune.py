"""A plain training script that fine-tunes a Hub model to classify text as a Python docstring or an error message."""

import errno
import inspect
import os

from datasets import Dataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, HfArgumentParser, Trainer, TrainingArguments

NAME = "sentence-transformers/all-MiniLM-L6-v2"


def examples():
    docstrings = [inspect.getdoc(getattr(str, name)).splitlines()[0] for name in dir(str) if name.isalpha()]
    messages = [os.strerror(code) for code in sorted(errno.errorcode)]
    pairs = zip(docstrings, messages, strict=False)
    return [(text, label) for pair in pairs for label, text in enumerate(pair)]


if __name__ == "__main__":
    (args,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
    model = AutoModelForSequenceClassification.from_pretrained(NAME)
    model.bert.embeddings.requires_grad_(False)
    tokenizer = AutoTokenizer.from_pretrained(NAME)
    rows = [{**tokenizer(text), "labels": label} for text, label in examples()]
    trainer = Trainer(model, args, train_dataset=Dataset.from_list(rows), processing_class=tokenizer)
    trainer.train()
    print("trained on", model.device)
    trainer.save_model()
