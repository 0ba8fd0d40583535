from common import ANSWERS, QUESTIONS, parse, train_only
from transformers import (
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
)

NAME = "google-t5/t5-small"

args, checkpoint = parse(Seq2SeqTrainingArguments)
model, tokenizer = AutoModelForSeq2SeqLM.from_pretrained(NAME), AutoTokenizer.from_pretrained(NAME)
train_only(model, model.decoder.block[-1])
rows = [dict(tokenizer(question, text_target=answer)) for question, answer in zip(QUESTIONS, ANSWERS, strict=True)]
trainer = Seq2SeqTrainer(model, args, DataCollatorForSeq2Seq(tokenizer, model), rows)
trainer.train(resume_from_checkpoint=checkpoint)
model.save_pretrained(args.output_dir)
tokenizer.save_pretrained(args.output_dir)
