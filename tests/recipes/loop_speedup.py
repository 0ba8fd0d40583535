"""Measures how much sooner four learners complete an unedited loop than one machine does.

The loop trains a small Llama, and the virtual clock advances by the CPU time of each step, including the empty ones.
Transfers and merges take only their simulated time. With an odd seed, the loop keeps its batch. One machine runs the
same script meanwhile, so that other programs slow both down alike. Its time is extrapolated from those steps.
"""

import time
from functools import partial
from statistics import mean
from unittest import mock

import torch
from accelerate import Accelerator
from fault_simulation.scheduler import scheduler
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM

from recipes.compare import Outcome, log_of, simulate
from recipes.job import SCRIPTS, Job, Script
from recipes.scenario import Machine, Recipe, Scenario
from recipes.training import Attempt, Step

_NUM_LEARNERS = 4
_MIN_SPEEDUP = 3.2
_NUM_STEPS = 200
_BATCH_SIZE, _CONTEXT, _VOCABULARY = 32, 64, 256
# This makes a step as long as on a real model, so that the simulated network does not dominate it.
_TIME_FACTOR = 20


def measure_speedup(seed: int) -> Outcome:
    """Compare the time from the first step until all scripts have taken their last one."""
    keeps_batch = bool(seed % 2)
    job, steps_alone = _simulate(seed, keeps_batch=keeps_batch)
    # The first step includes one-time costs, which must not be extrapolated.
    alone = _NUM_STEPS * mean(step.ended_at - step.began_at for step in steps_alone[1:])
    seconds = job.steps[-1].ended_at - job.steps[0].began_at
    speedup = alone / seconds
    outcome = Outcome(
        f"a loop that {'keeps' if keeps_batch else 'divides'} its batch takes {alone:.0f} s on one machine and "
        f"{seconds:.0f} s on {_NUM_LEARNERS} learners, which is {speedup:.2f} times as fast",
        log=log_of(job),
    )
    if speedup < _MIN_SPEEDUP:
        outcome.problems.append(f"time: the speedup is below {_MIN_SPEEDUP}")
    return outcome


def _simulate(seed: int, *, keeps_batch: bool) -> tuple[Job, list[Step]]:
    recipe = Recipe(
        shape="epochs",
        batch_size=_BATCH_SIZE,
        accumulation=1,
        max_steps=None,
        num_epochs=1,
        data="table",
        num_rows=_NUM_STEPS * _BATCH_SIZE,
        schedule="linear",
        warmup_steps=0,
        loss="mean",
        save_steps=0,
        saves_in_loop=False,
        finds_batch_size=False,
    )
    scenario = Scenario(
        recipe=recipe,
        machines=tuple(Machine(recipe, 0.0, 0.01 * index) for index in range(_NUM_LEARNERS)),
        step_seconds=1.0,
        num_fragments=None,
        states_length=True,
        states_batch=False,
        event="none",
        event_share=0.0,
    )
    steps_alone: list[Step] = []

    def operate(job: Job) -> None:
        alone = Script(Attempt(scenario.machines[0], recipe, job.outputs / "alone", steps_alone), {})
        job.start()
        job.wait_until(lambda: not job.running)
        alone.kill()

    with mock.patch.dict(SCRIPTS, epochs=partial(_train, keeps_batch=keeps_batch)):
        job = simulate(seed, scenario, operate)
    assert not scheduler.problems, scheduler.problems
    for script in job.scripts:
        assert script.exit_code == 0, script.terminal
        assert len(script.attempt.steps) == _NUM_STEPS
    return job, steps_alone


def _train(attempt: Attempt, *, keeps_batch: bool) -> None:
    torch.default_generator.manual_seed(0)
    sizes = {"hidden_size": 96, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=_VOCABULARY, use_cache=False, **sizes))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, fused=True)
    rows = torch.randint(_VOCABULARY, (attempt.recipe.num_rows, _CONTEXT))
    loader = DataLoader(rows, _BATCH_SIZE, shuffle=True, drop_last=keeps_batch)
    accelerator = Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for ids in loader:
        began_at, cpu_began_at = scheduler.now, time.thread_time()
        accelerator.backward(model(input_ids=ids, labels=ids).loss)
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        cpu_seconds = time.thread_time() - cpu_began_at
        updated_at, cpu_began_at = scheduler.now, time.thread_time()
        optimizer.step()
        optimizer.zero_grad()
        if scheduler.now == updated_at:  # Otherwise the step has waited, and other processes have used the CPU.
            cpu_seconds += time.thread_time() - cpu_began_at
        scheduler.sleep(_TIME_FACTOR * cpu_seconds)
        attempt.job_steps.append(Step(attempt, ids[:, 0].tolist(), began_at, scheduler.now, 0.0, 0.0, [], None, 1.0))
