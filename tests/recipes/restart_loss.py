"""Measures what a kill costs a loop that sets its rate by hand, against the same curve in `LambdaLR`.

Two learners train a small character model on Python's reference manual. One is killed at 70 %, and starts again without
a checkpoint. The held-out loss may be at most 2 % higher than with the scheduler.
"""

import math
from functools import partial
from pydoc_data.topics import topics
from unittest import mock

import torch
from accelerate import Accelerator
from fault_simulation.scheduler import scheduler
from safetensors.torch import load
from torch import Tensor, nn
from torch.utils.data import DataLoader

from hf_diloco.protocol.syncer.progress.schedules import RateLimit
from recipes import events
from recipes.compare import Outcome, simulate
from recipes.job import SCRIPTS, Job
from recipes.scenario import Machine, Recipe, Scenario
from recipes.training import Attempt, Step

_TOLERANCE = 0.02
_NUM_STEPS = 300
_STEP_SIZE = 64
_PEAK_RATE = 0.02
_CONTEXT = 6
_NUM_HELD_OUT = 20_000


def compare_losses(seed: int) -> Outcome:
    """Train with and without a scheduler. With an odd seed, the learners cannot divide the batch."""
    accumulation = 1 if seed % 2 else 2
    expected = _final_loss(seed, _scenario(accumulation, "scheduler"))
    loss = _final_loss(seed, _scenario(accumulation, "own count"))
    with mock.patch.object(RateLimit, "record"):
        unlimited = _final_loss(seed, _scenario(accumulation, "own count"), may_evict=True)
    outcome = Outcome(
        f"accumulation {accumulation}, LambdaLR {expected:.3f}, by hand {loss:.3f} ({loss / expected - 1:+.1%}), "
        f"by hand without the limit {unlimited:.3f} ({unlimited / expected - 1:+.1%})"
    )
    if not loss <= (1 + _TOLERANCE) * expected:
        outcome.problems.append(f"loss: a rate that is set by hand costs more than {_TOLERANCE:.0%}")
    return outcome


def _scenario(accumulation: int, rate_source: str) -> Scenario:
    recipe = Recipe(
        shape="epochs",
        batch_size=_STEP_SIZE // accumulation,
        accumulation=accumulation,
        max_steps=None,
        num_epochs=1,
        data="table",
        num_rows=_NUM_STEPS * _STEP_SIZE,
        schedule="cosine",
        warmup_steps=15,
        loss="mean",
        save_steps=0,
        saves_in_loop=False,
        finds_batch_size=False,
        rate_source=rate_source,
    )
    return Scenario(
        recipe=recipe,
        machines=tuple(Machine(recipe, 1 / _STEP_SIZE, delay_seconds) for delay_seconds in (0.5, 1.0)),
        step_seconds=1.0,
        num_fragments=None,
        states_length=True,
        states_batch=False,
        event="crash",
        event_share=0.7,
    )


def _final_loss(seed: int, scenario: Scenario, *, may_evict: bool = False) -> float:
    text = torch.tensor(list("".join(topics.values()).encode("ascii", "ignore")))
    windows = text.unfold(0, _CONTEXT + 1, _CONTEXT + 1)
    windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(seed))]
    model = _new_model(seed)

    def operate(job: Job) -> None:
        events.crash(job)
        job.wait_until(lambda: not job.running)
        survivor, _, restarted = job.scripts
        assert survivor.exit_code == 0
        assert restarted.attempt.steps
        assert restarted.exit_code == 0 or (may_evict and restarted.has_said("evict")), restarted.terminal
        model.load_state_dict(load((job.directory.model / "model.safetensors").read_bytes()))

    with mock.patch.dict(SCRIPTS, epochs=partial(_train, seed, windows[: scenario.recipe.num_rows])):
        simulate(seed, scenario, operate)
    assert not scheduler.problems, scheduler.problems
    return _loss(model, windows[-_NUM_HELD_OUT:]).item()


def _new_model(seed: int) -> nn.Module:
    torch.default_generator.manual_seed(seed)
    return nn.Sequential(
        nn.Embedding(128, 16), nn.Flatten(), nn.Linear(16 * _CONTEXT, 128), nn.GELU(), nn.Linear(128, 128)
    )


def _loss(model: nn.Module, windows: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(windows[:, :-1]), windows[:, -1])


def _train(seed: int, windows: Tensor, attempt: Attempt) -> None:
    recipe = attempt.recipe
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=recipe.accumulation)
    model = _new_model(seed)
    optimizer = torch.optim.AdamW(model.parameters(), _PEAK_RATE)
    loader = DataLoader(range(len(windows)), recipe.batch_size, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)

    def curve(step: int) -> float:
        return min((step + 1) / recipe.warmup_steps, (1 + math.cos(math.pi * step / _NUM_STEPS)) / 2)

    lr_scheduler = None
    if recipe.rate_source == "scheduler":
        lr_scheduler = accelerator.prepare(torch.optim.lr_scheduler.LambdaLR(optimizer, curve))
    step = 0
    for rows in loader:
        if lr_scheduler is None:
            optimizer.param_groups[0]["lr"] = _PEAK_RATE * curve(step)
        began_at = scheduler.now
        scheduler.sleep(len(rows) * attempt.machine.example_seconds)
        with accelerator.accumulate(model):
            accelerator.backward(_loss(model, windows[rows]))
            optimizer.step()
            optimizer.zero_grad()
            if lr_scheduler is not None:
                lr_scheduler.step()
        step += accelerator.sync_gradients
        # The event only needs the examples.
        attempt.job_steps.append(Step(attempt, rows.tolist(), began_at, scheduler.now, 0.0, 0.0, [], None, 1.0))
