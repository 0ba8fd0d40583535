"""Measures what learners on slow links are worth, with the formats and intervals that a run chooses by itself.

The learners pre-train the small Llama of the quality benchmark in virtual time. A link is given as the number of steps
that it needs to upload the model in bf16, and downloads five times as fast. *Worth* is the number of data-parallel
machines that reach the same held-out loss in as many steps. Equal links are compared with data-parallel training, or
with `--fixed` with the best fixed setting, which is chosen on a seed of its own.

A run takes about a CPU minute and needs `apt-get install dict-gcide`. Results are stored and never computed twice,
so delete them after a change of the algorithm.

    python benchmarks/network/worth.py
    python benchmarks/network/worth.py --links 10,10,500 --seeds 1 2 3
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hf_diloco import SyncerConfig
from hf_diloco.simulate.virtual_run import Speed, VirtualRun

sys.path.insert(0, str(Path(__file__).parents[1] / "quality"))
from quality_tasks import TASKS, Learner, batches

NUM_FRAGMENTS = 4
SEARCH_SEED = 0
NUM_MACHINES = (1, 2, 3, 4)
# For each link, the two most promising formats in that order, at about the shortest interval that the link sustains.
FIXED: dict[int, list[dict[str, Any]]] = {
    10: [{"wire_format": "bf16"}, {"wire_format": "int8", "sync_every": 12}],
    60: [{"wire_format": "int4", "sync_every": 18}, {"wire_format": "int8", "sync_every": 34}],
    260: [{"wire_format": "int2", "sync_every": 40}, {"wire_format": "int4", "sync_every": 72}],
    1000: [{"wire_format": "int2", "sync_every": 148}, {"wire_format": "int4", "sync_every": 272}],
}
MIXES = [(10, 10, 260, 260), (10, 10, 1000)]
ROWS = [*((link,) * 4 for link in FIXED), *MIXES]


def train_data_parallel(task_name: str, num_machines: int, seed: int) -> dict[str, float]:
    task = TASKS[task_name]
    own = batches(task, seed, range(num_machines), num_machines)
    learner = Learner(task, own, seed=seed, lr=task.first_lr, muon=task.muon)
    learner.train_alone()
    return {"loss": learner.held_out_loss()}


def train(task_name: str, links: Sequence[int], download_factor: float, seed: int, **settings: Any) -> dict[str, float]:
    task = TASKS[task_name]
    config = SyncerConfig(
        total_steps=task.num_steps, expected_learners=len(links), num_fragments=NUM_FRAGMENTS, **settings
    )
    learners = [
        Learner(task, batches(task, seed, [shard], len(links)), seed=seed, lr=task.first_lr, muon=task.muon)
        for shard in range(len(links))
    ]
    model_bytes = 2 * sum(weight.numel() for weight in learners[0].weights.values())
    rates = [model_bytes / upload_steps for upload_steps in links]
    speeds = [Speed(upload_bytes_per_second=rate, bytes_per_second=download_factor * rate) for rate in rates]
    updates: list[dict[str, Any]] = []
    run = VirtualRun(config, learners, speeds, lambda _, **fields: updates.extend(fields.get("participants", ())))
    run.run()
    for name, value in run.state.tensors().items():
        learners[0].weights[name].data.copy_(value)
    num_merged = sum(update["tokens"] for update in updates) / NUM_FRAGMENTS
    return {
        "loss": learners[0].held_out_loss(),
        "merges": run.participants.total(),
        "merged": num_merged / sum(learner.num_tokens for learner in learners),
    }


@dataclass
class Results:
    """Trains on demand, and stores one line for each run."""

    path: Path
    task_name: str
    download_factor: float

    def mean(self, links: Sequence[int] | int, seeds: Sequence[int], of: str = "loss", **settings: Any) -> float:
        """Return the mean of a measurement. An integer for ``links`` is a number of data-parallel machines."""
        return statistics.fmean(self._get(links, seed, settings)[of] for seed in seeds)

    def _get(self, links: Sequence[int] | int, seed: int, settings: dict[str, Any]) -> dict[str, float]:
        where = f"data-parallel={links}" if isinstance(links, int) else f"{_named(links)} x{self.download_factor:g}"
        name = f"{self.task_name} {where} seed={seed} {_flags(settings)}".strip()
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        for stored in map(json.loads, lines):
            if stored["run"] == name:
                return stored
        if isinstance(links, int):
            measured = train_data_parallel(self.task_name, links, seed)
        else:
            measured = train(self.task_name, links, self.download_factor, seed, **settings)
        measured = {key: round(value, 5) for key, value in measured.items()}
        with self.path.open("a") as file:
            print(json.dumps({"run": name, **measured}), file=file)
        return measured


def _named(links: Sequence[int]) -> str:
    return ", ".join(map(str, links))


def _flags(settings: dict[str, Any]) -> str:
    return " ".join(f"--{name.replace('_', '-')} {value}" for name, value in settings.items())


def worth(loss: float, data_parallel: Sequence[float]) -> str:
    """Interpolate the number of machines that reach ``loss``, given the loss of each of ``NUM_MACHINES``."""
    if loss < data_parallel[-1]:
        return f"over {NUM_MACHINES[-1]}"
    if loss > data_parallel[0]:
        return f"under {NUM_MACHINES[0]}"
    return f"{np.exp(np.interp(loss, data_parallel[::-1], np.log(NUM_MACHINES[::-1]))):.1f}"


def row(results: Results, links: Sequence[int], seeds: Sequence[int], *, against_fixed: bool = False) -> str:
    """Compare equal links with data-parallel training, and a mix with its fastest learners alone."""
    loss = results.mean(links, seeds)
    baselines = [results.mean(num_machines, seeds) for num_machines in NUM_MACHINES]
    fastest = [link for link in links if link == min(links)]
    if len(fastest) < len(links):
        reference = results.mean(fastest, seeds)
        label = f"{_named(fastest)} alone (worth {worth(reference, baselines)})"
    elif against_fixed:
        candidates = FIXED.get(links[0], [{"wire_format": "bf16"}])
        best = min(candidates, key=lambda settings: results.mean(links, [SEARCH_SEED], **settings))
        label, reference = f"`{_flags(best)}`", results.mean(links, seeds, **best)
    else:
        label, reference = "Data-parallel training", results.mean(len(links), seeds)
    machines = worth(loss, baselines)
    merged = results.mean(links, seeds, "merged")
    change = loss / reference - 1
    return f"| {_named(links)} | {len(seeds)} | {loss:.3f} | {machines} | {merged:.0%} | {label} | {change:+.1%} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--links", nargs="+", type=lambda text: [int(link) for link in text.split(",")])
    parser.add_argument("--download-factor", type=float, default=5.0)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--fixed", action="store_true", help="compare equal links with the best fixed setting")
    parser.add_argument("--task", choices=TASKS, default="tied")
    parser.add_argument("--results", type=Path, default=Path("worth_results.jsonl"))
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    results = Results(arguments.results, arguments.task, arguments.download_factor)
    print("| Upload in steps | Seeds | Loss | Worth | Tokens merged | Compared with | Change in loss |")
    print("|---|--:|--:|--:|--:|---|--:|")
    for links in arguments.links or ROWS:
        print(row(results, links, arguments.seeds, against_fixed=arguments.fixed), flush=True)


if __name__ == "__main__":
    main()
