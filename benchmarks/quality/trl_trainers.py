"""Compare TRL's SFT, DPO and GRPO trainers on two real learners with one process that has the combined batch.

    python benchmarks/quality/trl_trainers.py [--methods sft dpo grpo] [--seeds 11 12 13] [-- --merge rda ...]

Pre-trains a tiny Llama, and then runs trl_script.py at low learning rates, as is usual in post-training. Progress is
the held-out fall in loss (SFT), reward margin (DPO) or rise in reward (GRPO). `hf-diloco launch` receives the arguments
after `--`. The exit code is 0 only if the learners reach 0.9 of plain training's mean progress with every method.
"""

import argparse
import os
import statistics
import string
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import torch
from scripts import trl_script
from scripts.trl_script import GENERATED_LENGTH, PROMPT_LENGTH, TEXT, examples, reward
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

METHODS = ("sft", "dpo", "grpo")
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "USE_HUB_KERNELS": "0", "HF_HUB_DISABLE_TELEMETRY": "1"}
_SYMBOLS = "_$? " + string.ascii_lowercase  # starts with the tokens for padding, the end and unknown characters
_NUM_PRETRAINING_STEPS = 300
_PRETRAINING_RATE = 2e-3  # A higher one amplifies rounding errors, so that each kind of CPU gets another model.


def run(command: list[str], log: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("HF_DILOCO_")}
    with log.open("w") as output:
        code = subprocess.run(command, env=environment, stdout=output, stderr=subprocess.STDOUT).returncode
    if code:
        raise SystemExit(f"{' '.join(command)}\nended with exit code {code}:\n{log.read_text()[-3000:]}")


def _encode(texts: Sequence[str]) -> Tensor:
    return torch.tensor([list(map(_SYMBOLS.index, text)) for text in texts])


def pretrain(path: Path) -> None:
    """Save a pre-trained model and a tokenizer of characters."""
    inner = Tokenizer(models.WordLevel({symbol: index for index, symbol in enumerate(_SYMBOLS)}, "?"))
    inner.pre_tokenizer = pre_tokenizers.Split(Regex("."), "isolated")
    inner.decoder = decoders.Fuse()
    PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="_", eos_token="$", unk_token="?").save_pretrained(path)
    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1, "num_attention_heads": 2}
    tokens = {"vocab_size": len(_SYMBOLS), "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None}
    model = LlamaForCausalLM(LlamaConfig(tie_word_embeddings=True, **sizes, **tokens))
    windows = _encode([TEXT])[0].unfold(0, 24, 1)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for step in range(_NUM_PRETRAINING_STEPS):
        optimizer.param_groups[0]["lr"] = _PRETRAINING_RATE * min((step + 1) / 20, 1 - step / _NUM_PRETRAINING_STEPS)
        batch = windows[torch.randint(len(windows), (12,))]
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(path)


@torch.no_grad()
def score(method: str, path: Path) -> float:
    """Evaluate a saved model on held-out examples. Higher is better."""
    model = LlamaForCausalLM.from_pretrained(path)
    data = examples(512, "held out").to_dict()
    prompts = _encode(data["prompt"])

    def log_probabilities(column: str) -> Tensor:
        completions = _encode(data[column])
        logits = model(torch.cat([prompts, completions], 1)).logits[:, PROMPT_LENGTH - 1 : -1]
        return logits.log_softmax(2).gather(2, completions[:, :, None])

    if method == "sft":
        return float(log_probabilities("completion").mean())
    if method == "dpo":
        return float(0.1 * (log_probabilities("chosen") - log_probabilities("rejected")).sum(1).mean())
    torch.manual_seed(0)
    generated = model.generate(prompts.repeat(4, 1), do_sample=True, max_new_tokens=GENERATED_LENGTH)
    completions = ["".join(_SYMBOLS[token] for token in row) for row in generated[:, PROMPT_LENGTH:].tolist()]
    return statistics.mean(reward(completions))


def progress(
    method: str, base: Path, seed: int, settings: Sequence[str] = (), run: Callable[[list[str], Path], None] = run
) -> tuple[float, float]:
    """Return the progress of two learners and of plain training. Their files are written next to ``base``."""
    ours, plain, run_dir = (base.with_name(f"{method}-{seed}-{name}") for name in ("learners", "plain", "run"))
    launch = [sys.executable, "-m", "hf_diloco.cli.main", "launch", "--num-learners", "2", "--run-dir", str(run_dir)]
    script = [trl_script.__file__, method, str(base)]
    run([*launch, "--recipe-learners", "2", *settings, *script, str(ours), str(seed), "8"], ours.with_suffix(".log"))
    run([sys.executable, *script, str(plain), str(seed), "16"], plain.with_suffix(".log"))
    initial = score(method, base)
    return score(method, ours) - initial, score(method, plain) - initial


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[11, 12, 13])
    parser.add_argument("settings", nargs="*", help="options of `hf-diloco launch`")
    options = parser.parse_args()
    os.environ.update(ENVIRONMENT)
    ratios = []
    with tempfile.TemporaryDirectory() as directory:
        base = Path(directory, "base")
        pretrain(base)
        for method in options.methods:
            runs = [progress(method, base, seed, options.settings) for seed in options.seeds]
            ours, plain = map(statistics.mean, zip(*runs, strict=True))
            ratios.append(ours / plain)
            by_seed = ", ".join(f"{run[0] / run[1]:.2f}" for run in runs)
            print(f"{method}: learners {ours:.4f}, plain {plain:.4f}, ratio {ratios[-1]:.2f} ({by_seed})", flush=True)
    return int(min(ratios) < 0.9)


if __name__ == "__main__":
    sys.exit(main())
