"""Compare the simulator with the results in the Decoupled DiLoCo paper (arXiv 2604.21428).

    python benchmarks/planning/simulator_vs_paper.py

Each cell shows the simulated value and the paper's. The paper does not publish failure durations, so `FAILURES` was
fitted to its Table 1, and `SCAVENGED_LINE_GBITS` to its data-parallel scavenging results.

The fragments, the interval and the overlap for Table 13 were fitted too. A good match therefore does not prove that
the simulator is right.
"""

import argparse
import math
import random
import resource
import statistics
import time
from collections.abc import Callable, Iterable, Sequence

from hf_diloco import SyncerConfig
from hf_diloco.tools.simulate.cluster import DATA_PARALLEL, DECOUPLED, ELASTIC, STREAMING, Cluster
from hf_diloco.tools.simulate.cluster_run import ClusterRun, measure

FAILURES = {
    "chip_hours_between_failures": 365.25 * 24, "chips_per_slice": 1024, "step_seconds": (4.0,), "elastic": True,
    "away_seconds": 300, "shrink_seconds": 12, "grow_seconds": 12, "restart_seconds": 82,
}  # fmt: skip
CALM = {"chip_hours_between_failures": math.inf}
SCAVENGED_LINE_GBITS = 30.0

CHIPS = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
GOODPUT = {
    (DATA_PARALLEL, 1): (72, 57, 38, 27, 18),
    (ELASTIC, 1): (88, 80, 69, 58, 40),
    (DECOUPLED, 2): (94, 88, 80, 70, 54),
    (DECOUPLED, 4): (96, 93, 89, 82, 73),
    (DECOUPLED, 8): (98, 96, 94, 88, 80),
    (DECOUPLED, 16): (99, 98, 96, 93, 86),
}
UPTIME = {
    (DATA_PARALLEL, 1): (72, 57, 38, 27, 18),
    (ELASTIC, 1): (88, 81, 69, 59, 42),
    (DECOUPLED, 2): (100, 97, 96, 90, 80),
    (DECOUPLED, 4): (100, 100, 99, 99, 99),
    (DECOUPLED, 8): (100, 100, 100, 100, 99),
    (DECOUPLED, 16): (100, 100, 100, 100, 99),
}
SCAVENGING = {ELASTIC: (1.07, 1.09, 1.02, 0.80), DECOUPLED: (0.90, 0.83, 0.75, 0.62)}  # with 1, 2, 4, 12 more learners
UTILISATION = (50, 75, 90, 95, 99)
GRADIENTS = "gradients"
BANDWIDTH = {  # Table 13: Gbit/s by step time, number of sites and payload
    (1, 2, GRADIENTS): (49, 81, 104, 113, 195),
    (1, 2, "bf16"): (0.58, 1.2, 1.7, 1.9, 2.2),
    (1, 2, "int4"): (0.15, 0.29, 0.43, 0.49, 0.53),
    (5, 2, GRADIENTS): (9.5, 16, 21, 23, 49),
    (5, 2, "bf16"): (0.12, 0.23, 0.34, 0.39, 0.43),
    (5, 2, "int4"): (0.03, 0.06, 0.08, 0.10, 0.11),
    (1, 8, GRADIENTS): (85, 140, 183, 198, 391),
    (1, 8, "bf16"): (1.0, 2.0, 3.0, 3.3, 3.8),
    (1, 8, "int4"): (0.26, 0.51, 0.75, 0.84, 0.94),
    (5, 8, GRADIENTS): (17, 28, 37, 40, 49),
    (5, 8, "bf16"): (0.21, 0.40, 0.59, 0.68, 0.75),
    (5, 8, "int4"): (0.05, 0.10, 0.15, 0.17, 0.19),
}


def show(title: str, head: Iterable[object], rows: Iterable[Sequence[object]]) -> None:
    """Print a table in Markdown."""
    print(f"\n{title}\n")
    head = list(head)
    for cells in (head, ["---", *["--:"] * (len(head) - 1)], *rows):
        print("|", " | ".join(map(str, cells)), "|", flush=True)


def failures() -> None:
    """Reproduce Table 1 of the paper, scaling the duration so that each cluster size sees as many failures."""
    errors = []
    results: dict[tuple[str, int], list[dict[str, float]]] = {}
    for method, num_learners in GOODPUT:
        clusters = [Cluster(num_chips=chips, num_learners=num_learners, **FAILURES) for chips in CHIPS]
        results[method, num_learners] = [
            measure(cluster, method, days=20 * CHIPS[0] / cluster.num_chips) for cluster in clusters
        ]
    for name, papers in (("goodput_percent", GOODPUT), ("uptime_percent", UPTIME)):
        rows = []
        for key, paper in papers.items():
            ours = [result[name] for result in results[key]]
            errors += [one - other for one, other in zip(ours, paper, strict=True)]
            cells = [f"{one:.1f} / {other}" for one, other in zip(ours, paper, strict=True)]
            rows.append([f"{key[0]}, M = {key[1]}" if key[1] > 1 else key[0], *cells])
        show(f"{name.replace('_percent', '').capitalize()}, %", ["chips", *(f"{chips:,}" for chips in CHIPS)], rows)
    rms = math.sqrt(statistics.fmean(error**2 for error in errors))
    print(f"\n{len(errors)} cells: root mean square error {rms:.2f} points, largest {max(map(abs, errors)):.1f}")


def scavenging() -> None:
    """Reproduce Table 4 of the paper, in which additional learners are available for half of the training."""
    network = {"num_parameters": 2e9, "line_gbits": SCAVENGED_LINE_GBITS}

    def rate(method: str, **cluster: float) -> float:
        return measure(Cluster(chips_per_slice=8, **network, **CALM, **cluster), method, days=10)[
            "slice_steps_per_second"
        ]

    rows = []
    for method, paper in SCAVENGING.items():
        few, cells = rate(method, num_learners=4, num_chips=32), []
        for more, theirs in zip((1, 2, 4, 12), paper, strict=True):
            many = rate(method, num_learners=4 + more, num_chips=8 * (4 + more), num_sites=1 + more)
            hours = 24 * few / (few + many)
            mean = rate(method, num_learners=4, num_chips=32, num_scavenged_learners=more, scavenged_hours=hours)
            cells.append(f"{few / mean:.2f} / {theirs:.2f}")
        rows.append([method, *cells])
    show(
        "Training time with more learners for half of the work",
        ["more learners", "+25 %", "+50 %", "+100 %", "+300 %"],
        rows,
    )


def heterogeneous_hardware() -> None:
    """Reproduce Table 5: four learners are 18 % slower than the other four, and each varies by up to 10 %."""
    draw, goodputs = random.Random(0), {STREAMING: [], DECOUPLED: []}
    for _ in range(200):
        seconds = tuple(1 / (speed * draw.uniform(0.9, 1.1)) for speed in (1, 0.82) * 4)
        for method, found in goodputs.items():
            found.append(measure(Cluster(step_seconds=seconds, **CALM), method, days=1)["goodput_percent"])
    means = [f"{statistics.fmean(found):.0f}" for found in goodputs.values()]
    rows = [["goodput, %", f"{means[0]} / 84", f"{means[1]} / 100"]]
    show(
        "Unlike hardware",
        ["", "all wait for each other (the paper's K = 8)", "nobody waits (K = 1, with and without grace)"],
        rows,
    )


def bandwidth_for(percent: float, of: Callable[[float], float]) -> float:
    """Return the bandwidth in Gbit/s at which the increasing function ``of`` reaches the target."""
    least, most = 1e-3, 1e4
    while most / least > 1.001:
        middle = math.sqrt(least * most)
        least, most = (least, middle) if of(middle) >= percent else (middle, most)
    return most


def bandwidth() -> None:
    """Reproduce Table 13, which assumes H = 100, 36 fragments and tau = 1."""
    rows, errors = [], []
    for (seconds, sites, what), paper in BANDWIDTH.items():
        method, wire_format = (ELASTIC, "bf16") if what == GRADIENTS else (STREAMING, what)
        config = SyncerConfig(sync_every=100, num_fragments=36, overlap_steps=1, wire_format=wire_format)
        cluster = {"num_parameters": 5e9, "num_sites": sites, "step_seconds": (float(seconds),), **CALM}

        def utilisation(gbits: float, cluster=cluster, method=method, config=config) -> float:
            return measure(Cluster(line_gbits=gbits, **cluster), method, config, days=0.1)["goodput_percent"]

        ours = [bandwidth_for(percent, utilisation) for percent in UTILISATION]
        errors += [one / other - 1 for one, other in zip(ours, paper, strict=True)]
        cells = [f"{one:.3g} / {other:g}" for one, other in zip(ours, paper, strict=True)]
        rows.append([f"{seconds} s a step, {sites} sites, {what}", *cells])
    show("Gbit/s a site for so much time at work", ["", *(f"{percent} %" for percent in UTILISATION)], rows)
    far = [f"{error:+.0%}" for error in errors if abs(error) > 0.15]
    print(f"\n{len(errors) - len(far)} of {len(errors)} cells within 15 %; the others: {', '.join(far) or 'none'}")


def cost() -> None:
    """Measure how the simulation's run time scales, up to 2.4 million chips for 30 days."""
    rows = []
    for chips, step_seconds, days in (
        (2_400_000, 4.0, 30),
        (2_400_000, 4.0, 3),
        (2_400_000, 0.4, 3),
        (240_000, 4.0, 30),
    ):
        run = ClusterRun(
            Cluster(num_chips=chips, num_learners=16, **{**FAILURES, "step_seconds": (step_seconds,)}), DECOUPLED
        )
        began = time.process_time()
        run.run(until=86400 * days)
        seconds = time.process_time() - began
        cells = [f"{run.num_failures:,}", f"{seconds:.1f}", f"{1e6 * seconds / run.num_failures:.0f}"]
        rows.append([f"{chips:,} chips, {step_seconds:g} s a step, {days} days", *cells])
    show("Cost, 16 learners", ["", "failures", "seconds of one core", "µs a failure"], rows)
    print(f"\nMost memory of all of this: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024:.0f} MiB")


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    started = time.perf_counter()
    for part in (failures, scavenging, heterogeneous_hardware, bandwidth, cost):
        part()
    print(f"\nAll in {time.perf_counter() - started:.0f} s, {time.process_time():.0f} s of one core")
