"""Train one recipe on one core and then on two learners, and compare their times and losses (`make demo`).

A small Llama is trained on the source code of Python's standard library. The demo takes under 5 minutes on 2 CPU cores.
It exits with code 1 if any check fails. The times are only shown, because they depend on what else the machine does.
"""

import argparse
import datetime
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

EXAMPLES = Path(__file__).resolve().parent
SCRIPT = EXAMPLES / "pretrain_clm.py"
HF_DILOCO = [sys.executable, "-m", "hf_diloco.cli.main"]
MAX_LOSS_RATIO = 1.03
MIN_MERGED_SHARE = 0.95
TRAINING = ["--gradient_accumulation_steps", "4", "--max_text_mb", "1", "--disable_tqdm", "true"]


class Checks:
    """Prints the result of each check and counts the failures."""

    def __init__(self) -> None:
        self.num_failed = 0

    def __call__(self, holds: bool, what: str) -> None:
        self.num_failed += not holds
        print(f"  {'ok    ' if holds else 'FAILED'}  {what}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--run-dir", type=Path, help="default: runs/demo-<date-time>")
    parser.add_argument("--max-steps", type=int, default=100, help="steps of the recipe")
    arguments = parser.parse_args()
    now = datetime.datetime.now().strftime("%Y-%m-%d_%H-%M-%S")
    run_dir = arguments.run_dir or Path("runs") / f"demo-{now}"
    started = time.monotonic()
    training = ["--max_steps", str(arguments.max_steps), *TRAINING]

    print("== The recipe on one core ==", flush=True)
    alone_dir = run_dir.with_name(run_dir.name + "-alone")
    if code := train_alone([*training, "--output_dir", str(alone_dir)], alone_dir):
        print(f"the run on one core failed with exit code {code}; see {alone_dir / 'train.log'}")
        return 1

    print("\n== The same recipe on two learners, with one core each ==", flush=True)
    command = [*HF_DILOCO, "launch", "--num-learners", "2", "--run-dir", str(run_dir)]
    command += [
        min(os.path.relpath(SCRIPT), str(SCRIPT), key=len),
        *training,
        "--output_dir",
        str(run_dir / "learners"),
    ]
    print("$ hf-diloco " + " ".join(command[3:]), flush=True)
    code = subprocess.run(command, env=environment()).returncode

    print("\n== Results ==", flush=True)
    checks = Checks()
    checks(code == 0, f"hf-diloco launch ended with exit code {code}")
    if (run_dir / "model").is_dir():
        check_merging(run_dir, checks)
        check_losses(run_dir, alone_dir, checks)
        check_model(run_dir, checks)
        compare(run_dir, alone_dir)
    else:
        checks(False, f"there is a model in {run_dir / 'model'}")
    verdict = f"failed: {checks.num_failed} checks" if checks.num_failed else "passed"
    print(f"\nThe demo {verdict}, in {time.monotonic() - started:.0f} s: {run_dir}")
    return 1 if checks.num_failed else 0


def train_alone(words: list[str], output_dir: Path) -> int:
    """Run the script without a syncer, print its losses and return its exit code."""
    output_dir.mkdir(parents=True)
    process = subprocess.Popen(
        [sys.executable, "-u", str(SCRIPT), *words],
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert process.stdout is not None
    with process, (output_dir / "train.log").open("w") as log:
        for line in process.stdout:
            log.write(line)
            if line.startswith("{'"):
                print("  " + line.rstrip(), flush=True)
    return process.returncode


def environment() -> dict[str, str]:
    """Return the environment for child processes, which use one thread and no inherited `HF_DILOCO_*` variable."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("HF_DILOCO_")}
    return inherited | {"OMP_NUM_THREADS": "1"}


def check_merging(run_dir: Path, checks: Checks) -> None:
    """Check the fraction of trained tokens that were merged."""
    for learner in json.loads((run_dir / "status.json").read_text())["learners"]:
        merged, trained = learner["tokens_merged"], learner["tokens_trained"]
        share = merged / max(trained, 1)
        checks(
            share >= MIN_MERGED_SHARE,
            f"learner {learner['learner_id']}: tokens merged / trained {merged:,.0f} / {trained:,.0f} = {share:.3f} "
            f"(at least {MIN_MERGED_SHARE})",
        )


def check_losses(run_dir: Path, alone_dir: Path, checks: Checks) -> None:
    """Check that both training losses decrease and that the global model is about as good as that of one core."""
    for learner_id in (0, 1):
        losses = list(logged_losses(run_dir / "logs" / f"learner-{learner_id}.log"))
        shown = f"{losses[0]:.3f} -> {losses[-1]:.3f}" if losses else "none logged"
        checks(len(losses) > 1 and losses[-1] < losses[0], f"learner {learner_id}: training loss {shown}")
    ours = eval_loss(run_dir / "learners" / "learner-0")
    alone = eval_loss(alone_dir)
    ratio = ours / alone
    checks(ratio <= MAX_LOSS_RATIO, f"eval loss of the global model / one core {ratio:.3f} (at most {MAX_LOSS_RATIO})")


def compare(run_dir: Path, alone_dir: Path) -> None:
    """Print the time that `train()` took, and the loss of the model that it ended with."""
    learner_dirs = [run_dir / "learners" / f"learner-{learner_id}" for learner_id in (0, 1)]
    alone_seconds, seconds = train_seconds(alone_dir), max(map(train_seconds, learner_dirs))
    print(f"\n  One core:   {alone_seconds:4.0f} s, eval loss {eval_loss(alone_dir):.3f}")
    print(f"  Two cores:  {seconds:4.0f} s, eval loss {eval_loss(learner_dirs[0]):.3f}")
    print(f"  Two cores were {alone_seconds / seconds:.2f} times as fast.")


def train_seconds(output_dir: Path) -> float:
    return float(json.loads((output_dir / "train_results.json").read_text())["train_runtime"])


def logged_losses(log: Path) -> Iterator[float]:
    """Yield the training losses in a log."""
    for line in log.read_text(errors="replace").splitlines():
        if line.startswith("{'loss'"):
            yield float(json.loads(line.replace("'", '"'))["loss"])


def eval_loss(output_dir: Path) -> float:
    return float(json.loads((output_dir / "eval_results.json").read_text())["eval_loss"])


def check_model(run_dir: Path, checks: Checks) -> None:
    """Check that from_pretrained loads exactly the parameters of the syncer's last checkpoint."""
    import torch
    from safetensors.torch import load_file
    from transformers import AutoModelForCausalLM

    model: Any = AutoModelForCausalLM.from_pretrained(run_dir / "model")
    loaded = dict(model.named_parameters())
    with tempfile.TemporaryDirectory() as directory:
        exported = Path(directory, "model")
        subprocess.run([*HF_DILOCO, "export", str(run_dir), str(exported)], stdout=subprocess.DEVNULL, check=True)
        values = load_file(exported / "model.safetensors")
    same = loaded.keys() == values.keys() and all(torch.equal(loaded[name], values[name]) for name in values)
    checks(same, f"AutoModelForCausalLM.from_pretrained({str(run_dir / 'model')!r}) holds the syncer's values exactly")


if __name__ == "__main__":
    sys.exit(main())
