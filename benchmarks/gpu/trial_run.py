"""Runs a trial, and turns its logs into figures."""

import contextlib
import json
import shutil
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
import torch
from corpus import held_out_sample
from transformers import AutoModelForCausalLM
from trials import Trial

from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape

Figures = dict[str, Any]
Event = dict[str, Any]

_SCRIPT = Path(__file__).with_name("train_llama.py")
_MAX_SECONDS = 540
_SAMPLE_SECONDS = 1.0
_NUM_WARM_UP_STEPS = 5
_NUM_HELD_OUT_EXAMPLES = 512


def run_trial(trial: Trial, corpus: Path, folder: Path) -> Figures:
    """Train in ``folder``, in which the logs and the tape remain. Raise ``RuntimeError`` if the training fails."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    try:
        figures = _train(trial, corpus, folder)
        run = RunDirectory(folder / "run", create=False) if trial.num_learners else None
        processes = [_read_events(path) for path in sorted(folder.glob("events-*.jsonl"))]
        model = run.model if run else folder / "out"
        figures |= _timings(processes, model)
        if run:
            figures |= _merges(run)
        if trial.measures_loss:
            figures |= {"loss": _held_out_loss(model, corpus, trial.context), "curve": _curve(processes)}
        return figures
    finally:
        for path in _files(folder):
            if path.suffix not in (".json", ".jsonl", ".log", ".gz"):
                path.unlink()


def _files(folder: Path) -> list[Path]:
    return [parent / name for parent, _, names in folder.walk() for name in names]


def _train(trial: Trial, corpus: Path, folder: Path) -> Figures:
    """Run the command to its end, and return the peaks of the syncer's memory and disk space."""
    launcher = []
    if trial.num_learners:
        options = f"--num-learners {trial.num_learners} --run-dir run {trial.options}"
        launcher = ["-m", "hf_diloco.cli.main", "launch", *options.split()]
    command = [sys.executable, *launcher, _SCRIPT, "--corpus", corpus, *trial.script_arguments()]
    log_path = folder / "console.log"
    began_at = time.monotonic()
    disk_bytes = syncer_bytes = 0
    with log_path.open("w") as log:
        process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
    while process.poll() is None:
        family = _family(process.pid)
        if time.monotonic() > began_at + _MAX_SECONDS:
            for member in family:
                with contextlib.suppress(psutil.NoSuchProcess):
                    member.kill()
        disk_bytes = max(disk_bytes, _disk_bytes(folder / "run"))
        syncer_bytes = max(syncer_bytes, _syncer_bytes(family))
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_SAMPLE_SECONDS)
    if process.returncode:
        raise RuntimeError(f"The training exited with {process.returncode}:\n{log_path.read_text()[-3000:]}")
    return {"total_seconds": time.monotonic() - began_at, "disk_bytes": disk_bytes, "syncer_bytes": syncer_bytes}


def _family(pid: int) -> list[psutil.Process]:
    process = psutil.Process(pid)
    return [process, *process.children(recursive=True)]


def _syncer_bytes(family: list[psutil.Process]) -> int:
    sizes = [0]
    for member in family:
        with contextlib.suppress(psutil.Error):
            if "syncer" in member.cmdline():
                sizes.append(member.memory_info().rss)
    return max(sizes)


def _disk_bytes(folder: Path) -> int:
    sizes = {}
    for path in _files(folder):
        with contextlib.suppress(FileNotFoundError):
            status = path.stat()
            sizes[status.st_ino] = status.st_size  # Checkpoints share files through hard links.
    return sum(sizes.values())


def _read_events(path: Path) -> dict[str, list[Event]]:
    by_kind = defaultdict(list)
    for event in map(json.loads, path.read_text(encoding="utf-8").splitlines()):
        by_kind[event["kind"]].append(event)
    return by_kind


def _timings(processes: list[dict[str, list[Event]]], model: Path) -> Figures:
    """Return the times and the GPU memory. With several learners, each figure is that of the worst one."""
    step_seconds = []
    for events in processes:
        steps = events["step"][_NUM_WARM_UP_STEPS:]
        step_seconds += [after["time"] - before["time"] for before, after in pairwise(steps)]
    last_step_at = max(events["step"][-1]["time"] for events in processes)
    written_at = max(path.stat().st_mtime for path in model.glob("*.safetensors"))
    return {
        "mean_step_seconds": statistics.fmean(step_seconds),
        "median_step_seconds": statistics.median(step_seconds),
        "start_seconds": max(events["step"][0]["time"] - events["train"][0]["time"] for events in processes),
        "end_seconds": written_at - last_step_at,
        "allocated_bytes": max(events["trained"][0]["allocated"] for events in processes),
        "reserved_bytes": max(events["trained"][0]["reserved"] for events in processes),
    }


def _merges(run: RunDirectory) -> Figures:
    """Return what the tape says about the merges. The interval and the parts are those of the run's second half."""
    rounds = [event for event in read_tape(run.tape) if event["kind"] == "round" and event["participants"]]
    late_updates = [update for event in rounds[len(rounds) // 2 :] for update in event["participants"]]
    parts = defaultdict(list)
    for update in late_updates:
        parts[update["learner_id"]].append(update["examples"] / update["steps"])
    block_rows = [event["damping"][1] for event in rounds if event.get("damping")]
    return {
        "num_merges": len(rounds),
        "num_whitened": len(block_rows),
        "block_rows": statistics.median_low(block_rows or [0]),
        "interval": statistics.median(update["steps"] for update in late_updates),
        "parts": [round(statistics.median(sizes), 1) for _, sizes in sorted(parts.items())],
        "merge_seconds": statistics.median(event["merge_seconds"] for event in rounds),
        "update_seconds": statistics.median(event.get("update_seconds") or 0.0 for event in rounds),
        "uploaded_bytes": sum(event["bytes_received"] for event in rounds),
    }


def _curve(processes: list[dict[str, list[Event]]]) -> list[tuple[int, float]]:
    """Return the script's own evaluations, on a small sample, by step."""
    losses = defaultdict(list)
    for events in processes:
        for event in events["evaluation"]:
            losses[event["step"]].append(event["loss"])
    return [(step, round(statistics.fmean(values), 4)) for step, values in sorted(losses.items())]


@torch.no_grad()
def _held_out_loss(path: Path, corpus: Path, context: int) -> float:
    device = "cuda" if torch.cuda.is_available() else "cpu"
    model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32).to(device)
    examples = held_out_sample(corpus, context, _NUM_HELD_OUT_EXAMPLES)
    total = 0.0
    for batch in torch.utils.data.DataLoader(examples, batch_size=16):
        ids = batch["input_ids"].to(device)
        total += len(ids) * model(ids, labels=ids).loss.item()
    return total / len(examples)
