"""Checks that Trainers see the steps of one machine. `python -m recipes.step_rule 0 20` in `tests` runs 20 seeds.

A seed draws the speeds of the machines, the unit of the length, the intervals, and an event such as an outage.
"""

import dataclasses
import gc
import os
import random
import sys
from collections import defaultdict
from collections.abc import Iterator

from fault_simulation.scheduler import scheduler
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments, trainer_utils

from hf_diloco import recipe_step
from hf_diloco.protocol.learner.script_steps import MAX_LEAD
from recipes import events, isolation
from recipes.checks import check_exits
from recipes.compare import simulate
from recipes.job import SCRIPTS, Job, Script, train_alone
from recipes.scenario import Machine, Recipe, Scenario
from recipes.training import Attempt, Model, collate, make_dataset, read_marks

_INTERVALS = {"log": 3, "evaluation": 7}
_seen: defaultdict[Attempt, defaultdict[str, list[int]]] = defaultdict(lambda: defaultdict(list))


class Observer(TrainerCallback):
    """Records the count at each kind of event."""

    def __init__(self, attempt: Attempt) -> None:
        self._seen = _seen[attempt]

    def on_train_begin(self, args, state, control, **kwargs):
        self._seen["max_steps"].append(state.max_steps)

    def on_step_begin(self, args, state, control, **kwargs):
        self._seen["begin"].append(state.global_step)

    def on_optimizer_step(self, args, state, control, **kwargs):
        self._seen["trained"].append(state.global_step)
        # A count cannot go back when the estimate of the run's step does, and the last empty steps need not wait.
        self._seen["lead"].append(state.global_step - max(self._seen["estimate"], default=state.global_step))

    def on_step_end(self, args, state, control, **kwargs):
        self._seen["end"].append(state.global_step)
        self._seen["max_steps"].append(state.max_steps)
        self._seen["estimate"].append(recipe_step(state.global_step))

    def on_log(self, args, state, control, logs, **kwargs):
        if "loss" in logs:
            self._seen["log"].append(state.global_step)
            assert abs(logs["loss"] - 4) < 1e-3, "the loss is averaged over other steps than were trained"

    def on_evaluate(self, args, state, control, **kwargs):
        self._seen["evaluation"].append(state.global_step)

    def on_save(self, args, state, control, **kwargs):
        self._seen["checkpoint"].append(state.global_step)


def observed_script(attempt: Attempt) -> None:
    recipe = attempt.recipe
    args = TrainingArguments(
        str(attempt.directory),
        per_device_train_batch_size=recipe.batch_size,
        gradient_accumulation_steps=recipe.accumulation,
        max_steps=recipe.max_steps or -1,
        num_train_epochs=recipe.num_epochs or 1,
        learning_rate=recipe.peak_rate,
        max_grad_norm=0.0,
        logging_steps=_INTERVALS["log"],
        eval_strategy="steps",
        eval_steps=_INTERVALS["evaluation"],
        save_strategy="steps" if recipe.save_steps else "epoch",
        save_steps=recipe.save_steps,
        prediction_loss_only=True,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    model, held_out = Model(attempt), [{"input_ids": [0]}]
    optimizers = model.new_optimizer(), None
    trainer = Trainer(model, args, collate, make_dataset(recipe), held_out, optimizers=optimizers)
    trainer.add_callback(Observer(attempt))
    trainer.remove_callback(PrinterCallback)
    trainer.train(resume_from_checkpoint=trainer_utils.get_last_checkpoint(args.output_dir))
    trainer.save_model(str(attempt.directory / "final"))


def draw(seed: int) -> Scenario:
    """Draw a job. Any ten seeds in a row have each event once by steps and once by epochs."""
    rng = random.Random(f"{seed} steps")
    is_by_epochs = seed % 2 == 1
    batch_size, accumulation = rng.choice([2, 4, 8]), rng.choice([1, 1, 2, 4])
    num_steps, num_epochs = rng.randint(40, 70), rng.choice([1, 2, 3])
    recipe = Recipe(
        shape="trainer",
        batch_size=batch_size,
        accumulation=accumulation,
        max_steps=None if is_by_epochs else num_steps,
        num_epochs=num_epochs if is_by_epochs else None,
        data="table",
        num_rows=num_steps * batch_size * accumulation // num_epochs + rng.choice([0, 3]),
        schedule="linear",
        warmup_steps=0,
        loss="mean",
        save_steps=rng.choice([0, 0, 10] if is_by_epochs else [10, 25]),
        saves_in_loop=False,
        finds_batch_size=False,
    )
    step_seconds = rng.choice([1.0, 20.0])
    slowdowns = [1, *rng.choices([1, 1, 1.5, 3, 10], k=rng.choice([1, 2]))]
    rng.shuffle(slowdowns)
    first = Machine(recipe, step_seconds / recipe.step_size, 0.0)
    return Scenario(
        recipe=recipe,
        machines=tuple(
            dataclasses.replace(first, example_seconds=slowdown * first.example_seconds, delay_seconds=rng.random())
            for slowdown in slowdowns
        ),
        step_seconds=step_seconds,
        num_fragments=rng.choice([None, 3]),
        states_length=False,
        states_batch=False,
        event=list(_EVENTS)[seed // 2 % len(_EVENTS)],
        event_share=rng.uniform(0.15, 0.85),
    )


def outage(job: Job) -> None:
    """Let the learners train without the syncer for up to half of the run."""
    job.start()
    job.wait_until(lambda: len(job.steps) >= 30 * job.scenario.event_share)
    job.syncers[-1].kill()
    scheduler.sleep(job.scenario.step_seconds * scheduler.rng.uniform(2, 20))
    job.start_syncer()


_EVENTS = {
    "none": events.none,
    "late_join": events.late_join,
    "crash": events.crash,
    "outage": outage,
    "stop": events.stop,
}


def check_script(job: Job, script: Script, alone: dict[str, list[int]]) -> Iterator[str]:
    seen, num_steps = _seen[script.attempt], alone["end"][-1]
    if not seen["trained"]:  # It has joined after the last batch was given out.
        return
    if set(seen["max_steps"]) != {num_steps}:
        yield f"max_steps is {set(seen['max_steps'])} instead of {num_steps}"
    begun, ended = seen["begin"], seen["end"]
    is_late = any(step.ended_at < script.started_at for step in job.steps)
    if is_late and begun[:1] == [0] and begun[1:2] != [1]:  # It skips steps after its first.
        begun, ended = begun[1:], ended[1:]
    steps = range(ended[0] if is_late and ended else 1, num_steps + 1)
    if script.is_interrupted:
        steps = steps[: len(ended)]
        begun = begun[: len(ended)]
    if ended != list(steps) and (ended or seen["end"] != [num_steps]):
        yield f"the steps end at {ended}"
    if begun != [step - 1 for step in ended]:
        yield f"the steps begin at {begun}"
    if max(seen["lead"], default=0) > MAX_LEAD and job.scenario.event == "none":
        yield f"the count leads the run by {max(seen['lead'])}"
    for kind, interval in {**_INTERVALS, "checkpoint": script.attempt.recipe.save_steps}.items():
        if kind == "checkpoint" and script.is_interrupted and job.scenario.event == "stop":  # A stop saves one more.
            seen[kind] = [step for step in seen[kind] if step != ended[-1]]
        if seen[kind] != [step for step in alone[kind] if step in seen[kind]]:
            yield f"each {kind} is at {seen[kind]} instead of {alone[kind]}"
        missing = [step for step in alone[kind] if step in steps[:-1] and step not in seen[kind]]
        if wrong := [step for step in missing if not _is_needless(kind, step, interval, seen, num_steps)]:
            yield f"no {kind} is at {wrong}"
    last = script.attempt.directory / f"checkpoint-{num_steps}"
    if not script.is_interrupted:
        if num_steps not in seen["evaluation"]:
            yield "the final model is not evaluated"
        if not last.exists() or read_marks(last) != read_marks(job.directory.model):
            yield f"{last.name} is not the final model"


def check_stop(job: Job, alone: dict[str, list[int]]) -> Iterator[str]:
    """Check that the processes of each machine together see every step, and that no evaluation is left out."""
    for machine in job.scenario.machines:
        records = [_seen[script.attempt] for script in job.scripts if script.attempt.machine is machine]
        ended = {step for seen in records for step in seen["end"]}
        if all(seen["trained"] for seen in records) and (skipped := sorted(set(alone["end"]) - ended)):
            yield f"the stop skips the steps {skipped}"
    evaluated = {step for script in job.scripts for step in _seen[script.attempt]["evaluation"]}
    if skipped := sorted(set(alone["evaluation"]) - evaluated):
        yield f"the stop skips the evaluations at {skipped}"


def _is_needless(kind: str, step: int, interval: int, seen: dict[str, list[int]], num_steps: int) -> bool:
    """Return whether the learner has trained nothing until the end of the next interval, or has no loss to log."""
    is_repeated = 0 < interval <= num_steps - step and not set(seen["trained"]) & set(range(step, step + interval))
    last_log = max((logged for logged in seen["log"] if logged < step), default=0)
    return is_repeated or (kind == "log" and not set(seen["trained"]) & set(range(last_log, step)))


def check_seed(seed: int) -> list[str]:
    problems = []

    def operate(job: Job) -> None:
        _EVENTS[job.scenario.event](job)
        job.wait_until(lambda: not job.running)
        problems.extend(check_exits(job))
        alone = _seen[train_alone(job.scenario.recipe)]
        if job.scenario.event == "stop":
            problems.extend(check_stop(job, alone))
        for script in job.scripts:
            problems.extend(f"{script.process.name}: {problem}" for problem in check_script(job, script, alone))

    job = simulate(seed, scenario := draw(seed), operate)
    problems += scheduler.problems
    trained = [len(_seen[script.attempt]["trained"]) for script in job.scripts]
    verdict = "FAILED" if problems else "passed"
    print("\n    ".join([f"seed {seed} {verdict}: {scenario}, {trained} trained steps", *problems]), flush=True)
    return problems


if __name__ == "__main__":
    gc.disable()  # A finalizer must not run in another simulated process.
    sys.modules["deepspeed"] = None
    SCRIPTS["trainer"] = observed_script
    isolation.install()
    failed = [seed for seed in range(*map(int, sys.argv[1:])) if check_seed(seed)]
    os._exit(int(bool(failed)))
