"""Draw the README's picture, docs/job.svg: `python docs/tools/picture.py`. Needs matplotlib, gcc and dict-gcide.

It plots the held-out loss against the clock for the LoRA recipe of benchmarks/quality/speedup.py, on home links.
"""

import sys
from pathlib import Path

import matplotlib.pyplot as plt

DOCS = Path(__file__).parents[1]
sys.path.insert(0, str(DOCS.parent / "benchmarks" / "quality"))

from quality_runs import use_one_thread  # noqa: E402
from quality_tasks import Learner  # noqa: E402
from speedup import RECIPES, SEEDS  # noqa: E402
from speedup_runs import STEP_SECONDS, Job, global_loss, start_run, train_alone  # noqa: E402

RECIPE, SEED = RECIPES["LoRA"], SEEDS[0]
NUM_POINTS = 16
LINES = {1: ("One machine", "#768390"), 2: ("Two machines", "#f59e0b"), 4: ("Four machines", "#14b8a6")}
TEXT_COLOR = "#768390"  # readable on light and dark pages


def curve(num_machines: int) -> dict[float, float]:
    """Return the held-out loss by the seconds since the start. The last point is that of the saved model."""
    losses = {}

    def evaluate(step: int, learner: Learner) -> None:
        if step % (RECIPE.num_steps // NUM_POINTS) == 0:
            losses[step * STEP_SECONDS] = learner.held_out_loss()

    if num_machines == 1:
        train_alone(RECIPE, SEED, evaluate)
        return losses
    run = start_run(Job(RECIPE, num_machines, links="home"), SEED)
    while run.saved_at is None:
        run.run(until=run.now + RECIPE.seconds / num_machines / NUM_POINTS)
        losses[run.saved_at or run.now] = global_loss(run, RECIPE)
    return losses


def main() -> None:
    """Simulate the jobs, and write the picture."""
    use_one_thread()
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "job"})
    colored = ["text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color"]
    plt.rcParams.update(dict.fromkeys(colored, TEXT_COLOR))
    figure, axis = plt.subplots(figsize=(8, 2.8), layout="constrained")
    for num_machines, (label, color) in LINES.items():
        losses = curve(num_machines)
        minutes = [seconds / 60 for seconds in losses]
        axis.plot(minutes, list(losses.values()), "-o", markevery=[-1], color=color, label=label)
    axis.set(xlabel="Simulated minutes", ylabel="Held-out loss", xlim=(0, None))
    axis.spines[["top", "right"]].set_visible(False)
    axis.legend(frameon=False)
    figure.savefig(DOCS / "job.svg", transparent=True, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
