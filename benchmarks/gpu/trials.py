"""The trials of the GPU benchmark, and the parts in which they run."""

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class Trial:
    """A run of train_llama.py, in plain training or on learners that share the GPU."""

    size: str
    batch_size: int
    num_steps: int
    context: int = 1024
    lora_rank: int = 0
    learning_rate: float = 3e-4
    num_learners: int = 0
    options: str = ""  # of `hf-diloco launch`
    measures_loss: bool = False

    def script_arguments(self) -> list[str]:
        arguments = {
            "size": self.size,
            "context": self.context,
            "lora_rank": self.lora_rank,
            "output_dir": "out",
            "per_device_train_batch_size": self.batch_size,
            "max_steps": self.num_steps,
            "learning_rate": self.learning_rate,
            "lr_scheduler_type": "cosine",
            "warmup_steps": self.num_steps // 10,
            "adam_beta2": 0.95,
            "weight_decay": 0.1,
            "bf16": self.size != "tiny",
            "logging_steps": 25,
            "save_strategy": "no",
            "report_to": "none",
            "disable_tqdm": True,
        }
        if self.measures_loss:
            arguments |= {"eval_strategy": "steps", "eval_steps": self.num_steps // 10}
        return [word for name, value in arguments.items() for word in (f"--{name}", str(value))]

    def tiny(self) -> Trial:
        """Return a rehearsal that a CPU can train."""
        num_learners = min(self.num_learners, 2)
        return replace(self, size="tiny", batch_size=8, num_steps=30, context=32, num_learners=num_learners)


def _speed_trials(name: str, trial: Trial) -> dict[str, Trial]:
    """Return plain training, whose steps are all alike, and a learner that trains for several merge intervals."""
    return {
        f"{name} plain": replace(trial, num_steps=trial.num_steps // 3),
        f"{name} learner": replace(trial, num_learners=1, options="--wire-format int4"),
    }


_LARGE = Trial("1B", batch_size=16, num_steps=90)
_PRETRAINING = Trial("100M", batch_size=32, num_steps=1530, learning_rate=1e-3, measures_loss=True)  # 50 M tokens

PARTS = {
    "speed-100M": _speed_trials("100M", Trial("100M", batch_size=32, num_steps=180)),
    "speed-1B": _speed_trials("1B", _LARGE),
    "speed-lora": _speed_trials("LoRA", Trial("7B", batch_size=8, num_steps=90, context=512, lora_rank=16)),
    # Two learners on one GPU take turns, so together they take the steps of the recipe as quickly as one alone.
    "pair": {"1B pair": replace(_LARGE, num_steps=150, num_learners=2)},
    "loss-1": {"one machine": _PRETRAINING},
    "loss-4": {"4 learners": replace(_PRETRAINING, num_learners=4)},
    "loss-8": {"8 learners": replace(_PRETRAINING, num_learners=8)},
}
# These explain a loss that misses its target, and run only if they are named.
CONTROLS = {
    "undamped": {"4 learners, undamped": replace(_PRETRAINING, num_learners=4, options="--damping off")},
    "paper": {"4 learners, paper": replace(_PRETRAINING, num_learners=4, options="--preset paper --recipe-learners 1")},
}
