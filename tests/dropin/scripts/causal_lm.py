from common import QUESTIONS, parse, train_only
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

NAME = "distilbert/distilgpt2"

args, checkpoint = parse(TrainingArguments)
model, tokenizer = AutoModelForCausalLM.from_pretrained(NAME), AutoTokenizer.from_pretrained(NAME)
tokenizer.pad_token = tokenizer.eos_token
train_only(model, model.transformer.h[-1].attn)
collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
trainer = Trainer(model, args, collator, [dict(tokenizer(text)) for text in QUESTIONS])
trainer.train(resume_from_checkpoint=checkpoint)
trainer.save_model()
