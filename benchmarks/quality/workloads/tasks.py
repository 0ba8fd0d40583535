"""The tasks of the quality benchmarks. Each names a model, its data and its training budget."""

from dataclasses import dataclass, replace

from workloads.text import NUM_CHARACTERS


@dataclass(frozen=True, kw_only=True)
class Task:
    """A model and its training. The defaults are Trainer's, with a warm-up and without dropout."""

    num_steps: int
    text: str = "english"  # a name in text.py, or "features" for those of a frozen model
    batch_size: int = 4  # sequences per learner and step
    num_held_out: int = 2048  # sequences
    llama: tuple[int, int, int] = (2, 64, 192)  # layers, hidden size and MLP size
    vocab_size: int = NUM_CHARACTERS  # a larger one is that of a BPE tokenizer
    is_tied: bool = False  # the embeddings and the head
    initial_std: float = 0.02
    lora_rank: int = 8
    num_experts: int = 1  # with more, the model is a Mixtral that routes each token to two
    warmup_share: float = 0.05
    cosine_floor: float | None = None  # With it, the rate falls along a cosine to this share, instead of linearly to 0.
    beta2: float = 0.999
    weight_decay: float = 0.0
    muon: bool = False  # for the matrices of the layers
    post_training: str | None = None  # a method in methods.py
    hub_model: str | None = None  # It replaces the Llama, and reads definitions from the dictionary.
    other_text: str | None = None  # of every second learner, and of half of the held-out examples


# A width of 64 has the activations of a width of 2,048 if its standard deviation is this many times larger. Its weights
# also turn equally fast if the rate is multiplied by this factor, and the weight decay is divided by it.
WIDTH_SCALE = (2048 / 64) ** 0.5
BASE_RATE = 4e-3  # of the task "base", whose model is post-trained

_ENGLISH = Task(num_steps=1000, weight_decay=0.1, num_held_out=4096)
_BPE = replace(_ENGLISH, vocab_size=4096, is_tied=True, llama=(2, 32, 96), num_held_out=2048)
_SCALED = Task(
    num_steps=600, batch_size=16, vocab_size=1024, initial_std=0.02 * WIDTH_SCALE, weight_decay=0.1 / WIDTH_SCALE
)
_EXAMPLE = Task(
    num_steps=200,
    text="torch",
    batch_size=16,
    llama=(4, 128, 384),
    is_tied=True,
    warmup_share=0.1,
    cosine_floor=0.0,
    num_held_out=1024,
)
_TUNING = Task(num_steps=200, num_held_out=512)
TASKS = {
    # Pre-training on characters
    "adamw": _ENGLISH,
    "muon": replace(_ENGLISH, muon=True),
    "base": replace(_ENGLISH, num_steps=3000, batch_size=16),
    "llama-0.1m": Task(text="nn/**/*.py", num_steps=500),
    "first": Task(num_steps=150, llama=(1, 128, 384), warmup_share=0),  # a new user's first comparison
    # These resemble examples/pretrain_clm.py.
    "example": _EXAMPLE,
    "example_700": replace(_EXAMPLE, num_steps=700, warmup_share=20 / 700),
    # Pre-training on BPE tokens
    "scaled": _SCALED,
    "scaled_rare": replace(_SCALED, vocab_size=4096, beta2=0.95),
    "scaled_muon": replace(_SCALED, muon=True),
    "scaled_experts": replace(_SCALED, llama=(2, 64, 32), num_experts=16),
    "scaled_sites": replace(_SCALED, other_text="more_torch"),
    "width_128": replace(_ENGLISH, vocab_size=1024, llama=(2, 128, 320)),
    "bpe": _BPE,
    "code": replace(_BPE, text="more_torch", vocab_size=2048),
    # A Llama is trained with the optimizer, the schedule and the "small init" of pythia-14m.yml in EleutherAI/pythia.
    "pythia": Task(
        num_steps=7500,
        text="debian",
        llama=(4, 96, 256),
        vocab_size=5632,
        initial_std=(2 / (5 * 96)) ** 0.5,
        warmup_share=0.01,
        cosine_floor=0.1,
        beta2=0.95,
        weight_decay=0.1,
    ),
    # Post-training
    "sft": replace(_TUNING, post_training="sft", text="torch"),
    "lora": replace(_TUNING, post_training="lora", text="torch"),
    "dpo": replace(_TUNING, post_training="dpo"),
    "lora_dpo": replace(_TUNING, post_training="lora_dpo"),
    "grpo": replace(_TUNING, post_training="grpo"),
    "reward": replace(_TUNING, post_training="reward"),
    "head": Task(post_training="head", text="features", num_steps=300, batch_size=32, num_held_out=4096),
    "minilm": Task(
        post_training="hub_classifier",
        hub_model="sentence-transformers/all-MiniLM-L6-v2",
        num_steps=60,
        num_held_out=400,
    ),
    "smollm": Task(
        post_training="hub_lora",
        hub_model="HuggingFaceTB/SmolLM2-135M-Instruct",
        lora_rank=16,
        num_steps=40,
        batch_size=1,
        num_held_out=32,
    ),
}
