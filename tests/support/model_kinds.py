"""Minimal training scripts for many model types."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import datasets
import peft
import torch
import transformers as hf
import trl
from tokenizers import Tokenizer, models, pre_tokenizers

BATCH_SIZE = 2
LENGTH = 16
NUM_TOKENS = 12
NUM_LABELS = 7
VOCABULARY = 64
IMAGE_SIZE = 8
IMAGE_TOKEN = 5
NUM_IMAGE_TOKENS = 4
PROMPT_LENGTH, COMPLETION_LENGTH = 4, 6
TEXT = {
    "vocab_size": VOCABULARY, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2,
    "num_attention_heads": 2, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2,
}  # fmt: skip
VISION = {
    "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2,
    "image_size": IMAGE_SIZE, "patch_size": 4,
}  # fmt: skip


def llama(**changes: Any) -> hf.PreTrainedModel:
    return hf.LlamaForCausalLM(hf.LlamaConfig(**{**TEXT, "tie_word_embeddings": True, **changes}))


def mixtral() -> hf.PreTrainedModel:
    return hf.MixtralForCausalLM(
        hf.MixtralConfig(**TEXT, num_key_value_heads=1, num_local_experts=3, num_experts_per_tok=2)
    )


def bert() -> hf.PreTrainedModel:
    return hf.BertForMaskedLM(hf.BertConfig(**TEXT, max_position_embeddings=32))


def t5() -> hf.PreTrainedModel:
    config = hf.T5Config(
        vocab_size=VOCABULARY, d_model=16, d_kv=8, d_ff=32, num_layers=2, num_heads=2, decoder_start_token_id=0
    )
    return hf.T5ForConditionalGeneration(config)


def vit() -> hf.PreTrainedModel:
    return hf.ViTForImageClassification(hf.ViTConfig(**VISION, num_labels=3))


def resnet() -> hf.PreTrainedModel:
    config = hf.ResNetConfig(embedding_size=4, hidden_sizes=[4, 8], depths=[1, 1], layer_type="basic", num_labels=3)
    return hf.ResNetForImageClassification(config)


def llava() -> hf.PreTrainedModel:
    config = hf.LlavaConfig(
        vision_config=hf.CLIPVisionConfig(**VISION), text_config=hf.LlamaConfig(**TEXT), image_token_index=IMAGE_TOKEN,
    )  # fmt: skip
    return hf.LlavaForConditionalGeneration(config)


def qwen_vl() -> hf.PreTrainedModel:
    """Create a Qwen-VL model whose images have 4 x 4 patches, with 2 x 2 patches per token."""
    vision = {
        "depth": 2, "hidden_size": 16, "out_hidden_size": 16, "intermediate_size": 32, "num_heads": 2,
        "patch_size": 4, "window_size": 8, "fullatt_block_indexes": [1],
    }  # fmt: skip
    config = hf.Qwen2_5_VLConfig(
        vision_config=vision,
        text_config={
            **TEXT, "num_key_value_heads": 1, "rope_parameters": {"rope_type": "default", "mrope_section": [2, 1, 1]},
        },
        image_token_id=IMAGE_TOKEN, video_token_id=60, vision_start_token_id=61, vision_end_token_id=62,
    )  # fmt: skip
    return hf.Qwen2_5_VLForConditionalGeneration(config)


# Models that are trained from scratch, each with the public class that loads it.
WHOLE = {
    "llama": (llama, hf.AutoModelForCausalLM),
    "mixtral": (mixtral, hf.AutoModelForCausalLM),
    "bert": (bert, hf.AutoModelForMaskedLM),
    "t5": (t5, hf.AutoModelForSeq2SeqLM),
    "vit": (vit, hf.AutoModelForImageClassification),
    "resnet": (resnet, hf.AutoModelForImageClassification),
    "llava": (llava, hf.AutoModelForImageTextToText),
    "qwen-vl": (qwen_vl, hf.AutoModelForImageTextToText),
}
TOKENS = {
    "t5": NUM_TOKENS + NUM_LABELS, "vit": 1, "resnet": 1,
    "lora-sft": 11, "lora-quantised": 11, "lora-dpo": 2 * 8, "lora-grpo": PROMPT_LENGTH + COMPLETION_LENGTH,
}  # fmt: skip


def tokens_of(kind: str) -> int:
    """Return the expected token count of one sample."""
    return TOKENS.get(kind, NUM_TOKENS)


def tokenizer() -> hf.PreTrainedTokenizerFast:
    words = {"<pad>": 0, "<s>": 1, "</s>": 2, "<unk>": 3, **{f"w{index}": index for index in range(4, VOCABULARY)}}
    inner = Tokenizer(models.WordLevel(words, unk_token="<unk>"))
    inner.pre_tokenizer = pre_tokenizers.Whitespace()
    return hf.PreTrainedTokenizerFast(
        tokenizer_object=inner, pad_token="<pad>", bos_token="<s>", eos_token="</s>", unk_token="<unk>"
    )


def processor() -> hf.LlavaProcessor:
    """Create a processor that combines a tokenizer and an image processor, like the one used by LLaVA."""
    size = {"height": IMAGE_SIZE, "width": IMAGE_SIZE}
    images = hf.CLIPImageProcessorPil(size=size, crop_size=size)
    return hf.LlavaProcessor(images, tokenizer(), patch_size=4, image_token=f"w{IMAGE_TOKEN}")


def save_base(path: Path) -> None:
    """Save the base model for the adapter tests. It is much larger than the adapters."""
    torch.manual_seed(0)
    llama(vocab_size=4096, hidden_size=64, tie_word_embeddings=False).save_pretrained(path)
    tokenizer().save_pretrained(path)


def text_row(kind: str) -> dict[str, Any]:
    ids = torch.randint(6, VOCABULARY, (NUM_TOKENS,)).tolist()
    mask = [1] * NUM_TOKENS + [0] * (LENGTH - NUM_TOKENS)
    if kind in ("llava", "qwen-vl"):
        ids[:NUM_IMAGE_TOKENS] = [IMAGE_TOKEN] * NUM_IMAGE_TOKENS
    ids += [0] * (LENGTH - NUM_TOKENS)
    labels = (
        ids[:NUM_LABELS] + [-100] * 3 if kind == "t5" else [x if m else -100 for x, m in zip(ids, mask, strict=True)]
    )
    row = {"input_ids": ids, "attention_mask": mask, "labels": labels}
    if kind == "llava":
        return {**row, "pixel_values": torch.randn(3, IMAGE_SIZE, IMAGE_SIZE).tolist()}
    return {**row, **patches(ids)} if kind == "qwen-vl" else row


def patches(ids: list[int]) -> dict[str, Any]:
    """Return image patches in the format of the Qwen-VL processor, without requiring torchvision."""
    processor = hf.Qwen2VLImageProcessorPil(patch_size=4, size={"shortest_edge": 256, "longest_edge": 256})
    image = processor(torch.randint(256, (3, 16, 16), dtype=torch.uint8).numpy())
    types = [int(token == IMAGE_TOKEN) for token in ids]
    return {**{name: value.tolist() for name, value in image.items()}, "mm_token_type_ids": types}


def collate_patches(rows: list[dict[str, Any]]) -> dict[str, torch.Tensor]:
    """Concatenate the patches of all images in a batch."""
    batch = hf.default_data_collator(rows)
    return {**batch, **{name: batch[name].flatten(0, 1) for name in ("pixel_values", "image_grid_thw")}}


def image_row() -> dict[str, Any]:
    return {"pixel_values": torch.randn(3, IMAGE_SIZE, IMAGE_SIZE).tolist(), "labels": int(torch.randint(3, ()))}


def words(count: int) -> str:
    return " ".join(f"w{index}" for index in torch.randint(4, VOCABULARY, (count,)).tolist())


def dataset(kind: str) -> datasets.Dataset:
    torch.manual_seed(0)
    makers = {
        "vit": image_row,
        "resnet": image_row,
        "lora-sft": lambda: {"text": words(10)},
        "lora-quantised": lambda: {"text": words(10)},
        "lora-grpo": lambda: {"prompt": words(PROMPT_LENGTH)},
        "lora-dpo": lambda: {"prompt": words(4), "chosen": " " + words(3), "rejected": " " + words(3)},
    }
    make = makers.get(kind, lambda: text_row(kind))
    return datasets.Dataset.from_list([make() for _ in range(64)])


def reward(completion_ids: list[list[int]], **_: Any) -> list[float]:
    return [sum(token % 2 for token in tokens) / len(tokens) for tokens in completion_ids]


def make_trl_trainer(kind: str, base: str, arguments: dict[str, Any], **rest: Any) -> hf.Trainer:
    """Create a TRL trainer that loads the model itself."""
    arguments = {**arguments, "model_init_kwargs": {"dtype": "float32"}}
    rest = {**rest, "model": base, "peft_config": peft.LoraConfig(r=2, target_modules="all-linear")}
    if kind == "lora-dpo":
        return trl.DPOTrainer(args=trl.DPOConfig(**arguments), **rest)
    if kind == "lora-grpo":  # two updates per generation, so that both an old policy and a reference model are used
        config = trl.GRPOConfig(
            **arguments, num_generations=2, steps_per_generation=2, beta=0.04,
            max_completion_length=COMPLETION_LENGTH, generation_kwargs={"min_new_tokens": COMPLETION_LENGTH},
        )  # fmt: skip
        return trl.GRPOTrainer(args=config, reward_funcs=reward, **rest)
    if kind == "lora-quantised":
        quantised = hf.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_compute_dtype=torch.float32)
        return trl.SFTTrainer(args=trl.SFTConfig(**arguments), quantization_config=quantised, **rest)
    return trl.SFTTrainer(args=trl.SFTConfig(**arguments), **rest)


def make_trainer(
    kind: str, base: Path, output: Path, learner_id: int, shard: Callable[..., Any], *callbacks: hf.TrainerCallback
) -> hf.Trainer:
    """Create the Trainer that a user's script would build for this model type."""
    arguments = {
        "output_dir": str(output), "max_steps": 30, "per_device_train_batch_size": BATCH_SIZE, "learning_rate": 1e-2,
        "use_cpu": True, "report_to": "none", "save_strategy": "no", "disable_tqdm": True, "logging_steps": 10,
        "dataloader_drop_last": True, "bf16": False,
    }  # fmt: skip
    rest: dict[str, Any] = {"train_dataset": shard(dataset(kind)), "callbacks": list(callbacks)}
    if kind.startswith("lora-") and kind != "lora-head":
        return make_trl_trainer(kind, str(base), arguments, **rest)
    if kind == "lora-head":
        config = peft.LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["q_proj"], modules_to_save=["norm"])
        model = peft.get_peft_model(hf.AutoModelForCausalLM.from_pretrained(base), config)
    else:
        torch.manual_seed(learner_id)  # only one learner's initial values count
        model = WHOLE[kind][0]()
    return hf.Trainer(
        model=model, args=hf.TrainingArguments(**arguments), **rest,
        processing_class=processor() if kind == "llava" else tokenizer(),
        data_collator=collate_patches if kind == "qwen-vl" else hf.default_data_collator,
    )  # fmt: skip
