import numpy as np
from common import parse, train_only
from transformers import AutoModelForSpeechSeq2Seq, AutoProcessor, Seq2SeqTrainer, Seq2SeqTrainingArguments

NAME = "openai/whisper-tiny"

args, checkpoint = parse(Seq2SeqTrainingArguments)
model, processor = AutoModelForSpeechSeq2Seq.from_pretrained(NAME), AutoProcessor.from_pretrained(NAME)
model.generation_config.language = "english"
train_only(model, model.model.decoder.layers[-1])
tones = [np.sin(np.arange(8000) * (0.1 + i / 100)) for i in range(16)]
features = processor.feature_extractor(tones, sampling_rate=16000, return_tensors="pt").input_features
rows = [{"input_features": values, "labels": processor.tokenizer("a tone").input_ids[1:]} for values in features]
trainer = Seq2SeqTrainer(model, args, train_dataset=rows, processing_class=processor)
trainer.train(resume_from_checkpoint=checkpoint)
trainer.save_model()
