"""Measures the speed, the memory and the loss of hf-diloco on one GPU, against plain training. It needs no network.

    python benchmarks/gpu/gpu_table.py                    # all parts, each of which takes under ten minutes on an H200
    python benchmarks/gpu/gpu_table.py loss-1 loss-4
    python benchmarks/gpu/gpu_table.py --report           # trains nothing
    python benchmarks/gpu/gpu_table.py --tiny --results rehearsal.jsonl   # on a CPU

An unedited Trainer script trains Llamas on the source code that is installed on the host. All learners share the GPU,
and the syncer runs on the host's cores. That gives true losses, but hides pauses, so speeds come from one learner.

Each result is stored as soon as its trial ends, with the device and the versions. The report shows the newest result of
each trial. The exit code is 1 if a figure misses its target.
"""

import argparse
import datetime
import json
import os
import platform
import sys
import tempfile
from dataclasses import asdict
from importlib.metadata import version
from pathlib import Path

import torch
from corpus import build_corpus, describe_corpus
from gpu_report import markdown, newest_results, rows_of
from train_llama import SHAPES
from trial_run import run_trial
from trials import CONTROLS, PARTS, Trial

import hf_diloco

RESULTS = Path(__file__).with_name("results.jsonl")
_CHARACTERS_PER_TOKEN = 4.5  # This is more than the corpus has, so that no example is repeated.


def describe_host() -> dict[str, object]:
    return {
        "date": datetime.date.today().isoformat(),
        "device": torch.cuda.get_device_name() if torch.cuda.is_available() else "CPU",
        "num_cores": len(os.sched_getaffinity(0)),
        "versions": {
            "hf-diloco": hf_diloco.__version__,
            "python": platform.python_version(),
            **{name: version(name) for name in ("torch", "transformers", "accelerate")},
        },
    }


def corpus_for(trial: Trial, work_dir: Path) -> Path:
    """Return a corpus that is large enough for a trial. Trials of about the same length share one."""
    num_tokens = trial.num_steps * trial.batch_size * trial.context
    num_characters = 1 << max(round(_CHARACTERS_PER_TOKEN * num_tokens).bit_length(), 18)
    if not trial.measures_loss:
        num_characters = min(num_characters, 1 << 23)  # Repeated examples do not affect the speed.
    vocab_size = SHAPES[trial.size].vocab_size
    folder = work_dir / f"corpus-{vocab_size}-{num_characters}"
    build_corpus(folder, num_characters, vocab_size)
    return folder


def measure(name: str, trial: Trial, work_dir: Path, results: Path) -> None:
    corpus = corpus_for(trial, work_dir)
    figures = run_trial(trial, corpus, work_dir / name.replace(",", "").replace(" ", "-"))
    record = {"name": name, **describe_host(), "trial": asdict(trial), "corpus": describe_corpus(corpus), **figures}
    with results.open("a", encoding="utf-8") as file:
        print(json.dumps(record), file=file)
    print(f"{name}: done after {figures['total_seconds']:.0f} s", file=sys.stderr, flush=True)


def main() -> int:
    known = PARTS | CONTROLS
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(known)}")
    parser.add_argument("--results", type=Path, default=RESULTS, help="new results are appended to this file")
    parser.add_argument("--work-dir", type=Path, default=Path(tempfile.gettempdir(), "hf-diloco-gpu"), help="for logs")
    parser.add_argument("--tiny", action="store_true", help="rehearse with a tiny model")
    parser.add_argument("--report", action="store_true", help="do not train")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(known):
        parser.error(f"{', '.join(sorted(unknown))} is no part. Choose from {', '.join(known)}.")
    if options.tiny and options.results == RESULTS:
        parser.error("--tiny needs --results, so that a rehearsal does not replace the published results.")
    if not (options.report or options.tiny or torch.cuda.is_available()):
        parser.error("This machine has no GPU. Pass --tiny to rehearse on the CPU.")
    if not options.report:
        for part in options.parts or PARTS:
            for name, trial in known[part].items():
                measure(name, trial.tiny() if options.tiny else trial, options.work_dir.resolve(), options.results)
    rows = rows_of(newest_results(options.results))
    print(markdown(rows))
    return int(any(row.is_missed for row in rows))


if __name__ == "__main__":
    sys.exit(main())
