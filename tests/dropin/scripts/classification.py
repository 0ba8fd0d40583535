from common import QUESTIONS, parse
from datasets import Dataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments

NAME = "sentence-transformers/all-MiniLM-L6-v2"

args, checkpoint = parse(TrainingArguments)
model = AutoModelForSequenceClassification.from_pretrained(NAME, id2label={0: "question", 1: "odd", 2: "large"})
tokenizer = AutoTokenizer.from_pretrained(NAME)
rows = [{**tokenizer(text), "labels": [1.0, float(i % 2), float(i > 9)]} for i, text in enumerate(QUESTIONS)]
trainer = Trainer(model, args, train_dataset=Dataset.from_list(rows), processing_class=tokenizer)
trainer.train(resume_from_checkpoint=checkpoint)
trainer.save_model()
