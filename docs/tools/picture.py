"""Draw the README's picture, docs/job.svg: `python docs/tools/picture.py`. Needs matplotlib.

It shows when each machine starts, trains and finishes in the layouts of benchmarks/network/whole_job_virtual.py.
"""

import sys
from pathlib import Path

import matplotlib.pyplot as plt

DOCS = Path(__file__).parents[1]
sys.path.insert(0, str(DOCS.parent / "benchmarks" / "network"))

from whole_job_layouts import LAYOUTS, Outcome, Stay  # noqa: E402
from whole_job_virtual import simulate  # noqa: E402

NUM_STEPS = 2400
UPLOAD_STEPS = 260
LABELS = {"cloud": "Two machines", "four": "Four machines,\none is preempted"}
TRAINING_COLOR, WAITING_COLOR = "#14b8a6", "#fbbf24"
TEXT_COLOR = "#768390"  # readable on light and dark pages


def draw_job(axis: plt.Axes, label: str, stays: list[Stay], written_at: float) -> None:
    """Draw one bar for each machine, and mark when the model is written."""
    for stay in stays:
        row, life = stay.learner_id, stay.returned_at - stay.called_at
        axis.barh(row, life, left=stay.called_at, color=WAITING_COLOR, label="starting or finishing")
        training = stay.last_step_at - stay.first_step_at
        axis.barh(row, training, left=stay.first_step_at, color=TRAINING_COLOR, label="training")
    last_row = max(stay.learner_id for stay in stays)
    axis.axvline(written_at, color=TEXT_COLOR, label="the model is saved")
    axis.text(written_at + 30, last_row / 2, f"{written_at:,.0f}", va="center")
    axis.set_ylabel(label, rotation=0, ha="right", va="center")
    axis.set(yticks=[], ylim=(last_row + 0.5, -0.5))
    axis.spines[:].set_visible(False)


def main() -> None:
    """Simulate the jobs, and write the picture."""
    outcomes: dict[str, Outcome] = {}
    for name, label in LABELS.items():
        outcomes[label], _ = simulate(LAYOUTS[name]._replace(num_steps=NUM_STEPS), UPLOAD_STEPS)
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "job"})
    plt.rcParams.update(dict.fromkeys(["text.color", "axes.labelcolor", "xtick.color"], TEXT_COLOR))
    heights = [1, *(len(LAYOUTS[name].starts) for name in LABELS)]
    figure, axes = plt.subplots(
        len(heights), sharex=True, height_ratios=heights, figsize=(8, 2.8), layout="constrained"
    )
    draw_job(axes[0], "One machine", [Stay(0, NUM_STEPS, 0, 0, NUM_STEPS, NUM_STEPS)], NUM_STEPS)
    for axis, (label, outcome) in zip(axes[1:], outcomes.items(), strict=True):
        draw_job(axis, label, outcome.stays, outcome.written_at)
    for axis in axes[:-1]:
        axis.tick_params(bottom=False)
    axes[-1].set(xlabel="Simulated time, in steps of one machine", xlim=(0, 1.08 * NUM_STEPS))
    figure.legend(*axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=3, frameon=False)
    figure.savefig(DOCS / "job.svg", transparent=True, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
