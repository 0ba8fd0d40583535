"""Installation steps and CPU-only LoRA configurations for each fine-tuning framework."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

PROJECT = Path(__file__).parents[2]
ENVIRONMENTS = Path(os.environ.get("FRAMEWORK_ENVIRONMENTS") or PROJECT / ".frameworks").absolute()
# The first two pin releases that do not work on Python 3.14, and ms-swift needs torch.jit.script.
OVERRIDES = {"axolotl": "zstandard>=0.25", "llamafactory": "datasets>=4.4", "ms-swift": "torch<2.15"}
NUM_EXAMPLES = 400
NO_TELEMETRY = {
    "DO_NOT_TRACK": "1", "AXOLOTL_DO_NOT_TRACK": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "USE_HF": "1",
    "GRADIO_ANALYTICS_ENABLED": "False", "WANDB_MODE": "disabled", "HF_HUB_OFFLINE": "1",
}  # fmt: skip


@dataclass(frozen=True)
class Recipe:
    """Describes how to install and run a fine-tuning framework.

    The `train` and `export` commands run in a directory that contains `model/`, `data.jsonl` and `train.yaml`.
    """

    package: str
    version: str
    config: dict
    train: tuple[str, ...]
    export: tuple[str, ...]
    merged: str
    options: tuple[str, ...] = ()  # for hf-diloco launch
    drops_examples: bool = False  # as it does without hf-diloco


TRAINING = {"output_dir": "out", "learning_rate": 1e-2, "save_steps": 5, "logging_steps": 10}
TRAINER = {
    **TRAINING, "num_train_epochs": 1, "per_device_train_batch_size": 4, "gradient_accumulation_steps": 1,
    "use_cpu": True, "bf16": False, "fp16": False, "report_to": "none", "lora_rank": 4,
    "dataloader_num_workers": 0,
}  # fmt: skip
LLAMA_FACTORY = {
    **TRAINER, "model_name_or_path": "model", "stage": "sft", "do_train": True, "finetuning_type": "lora",
    "template": "smollm", "dataset": "examples", "dataset_dir": ".", "disable_gradient_checkpointing": True,
}  # fmt: skip
SWIFT = {
    **TRAINER, "model": "model", "model_type": "llama", "template": "chatml", "use_hf": True, "check_model": False,
    "torch_dtype": "float32", "dataset": "data.jsonl", "gradient_checkpointing": False, "add_version": False,
}  # fmt: skip
AXOLOTL = {
    **TRAINING, "base_model": "model", "datasets": [{"path": "data.jsonl", "ds_type": "json", "type": "alpaca"}],
    "adapter": "lora", "lora_r": 4, "lora_alpha": 8, "lora_target_linear": True, "num_epochs": 1, "sequence_len": 128,
    "micro_batch_size": 4, "gradient_accumulation_steps": 1, "optimizer": "adamw_torch", "attn_implementation": "sdpa",
    "dataset_num_proc": 1, "dataloader_num_workers": 0, "auto_resume_from_checkpoints": True,
    **dict.fromkeys(("lora_mlp_kernel", "lora_qkv_kernel", "lora_o_kernel", "bf16", "fp16", "tf32"), False),
}  # fmt: skip


def axolotl(**changes):
    commands = ("axolotl", "train", "train.yaml"), ("axolotl", "merge-lora", "train.yaml")
    return Recipe("axolotl", "0.21.0", AXOLOTL | changes, *commands, "out/merged", ("--epochs", "1"), bool(changes))


RECIPES = {
    "llamafactory": Recipe(
        "llamafactory",
        "0.9.5",
        LLAMA_FACTORY,
        ("llamafactory-cli", "train", "train.yaml"),
        (
            "llamafactory-cli", "export", "--model_name_or_path", "model", "--adapter_name_or_path", "out",
            "--template", "smollm", "--export_dir", "merged",
        ),
        "merged",
    ),
    "swift": Recipe(
        "ms-swift",
        "4.6.0",
        SWIFT,
        ("swift", "sft", "train.yaml"),
        ("swift", "export", "--adapters", "out/last-checkpoint", "--merge_lora", "true", "--output_dir", "merged"),
        "merged",
    ),
    "axolotl": axolotl(),
    "axolotl-packing": axolotl(sample_packing=True, micro_batch_size=2),
}  # fmt: skip


def install(recipe):
    """Create the framework's virtual environment if needed and return its `bin` directory."""
    path = ENVIRONMENTS / recipe.package
    requirements = [f"{recipe.package}=={recipe.version}", "-e", str(PROJECT)]
    stamp, wanted = path / "installed", json.dumps([*requirements, OVERRIDES, (PROJECT / "pyproject.toml").read_text()])
    if not stamp.exists() or stamp.read_text() != wanted:
        uv = [sys.executable, "-m", "uv", "--quiet"]
        subprocess.run([*uv, "venv", "--clear", "--python", sys.executable, path], check=True)
        (overrides := path / "overrides.txt").write_text(OVERRIDES.get(recipe.package, ""))
        subprocess.run([*uv, "pip", "install", "--python", path, "--overrides", overrides, *requirements], check=True)
        stamp.write_text(wanted)
    return path / "bin"
