from common import parse, train_only
from PIL import Image
from transformers import AutoImageProcessor, AutoModelForImageClassification, Trainer, TrainingArguments

NAME = "microsoft/resnet-50"  # has batch norm statistics

args, checkpoint = parse(TrainingArguments)
model = AutoModelForImageClassification.from_pretrained(NAME, num_labels=2, ignore_mismatched_sizes=True)
processor = AutoImageProcessor.from_pretrained(NAME, size={"shortest_edge": 64})
train_only(model, model.resnet.encoder.stages[-1].layers[-1], model.classifier)
images = [Image.linear_gradient("L").rotate(5 * i).convert("RGB") for i in range(64)]
pixels = processor(images, return_tensors="pt").pixel_values
rows = [{"pixel_values": values, "labels": i // 32} for i, values in enumerate(pixels)]
trainer = Trainer(model, args, train_dataset=rows, processing_class=processor)
trainer.train(resume_from_checkpoint=checkpoint)
trainer.save_model()
