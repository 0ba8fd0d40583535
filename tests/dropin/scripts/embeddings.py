from common import ANSWERS, QUESTIONS, parse, train_only
from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

args, checkpoint = parse(SentenceTransformerTrainingArguments)
model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")
train_only(model, model.transformers_model.encoder.layer[-1])
dataset = Dataset.from_dict({"anchor": QUESTIONS, "positive": ANSWERS})
trainer = SentenceTransformerTrainer(model, args, train_dataset=dataset, loss=MultipleNegativesRankingLoss(model))
trainer.train(resume_from_checkpoint=checkpoint)
trainer.save_model()
