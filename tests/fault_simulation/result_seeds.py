"""The seeds `result/N`, which strike at a stage of the ending, and check what the exit code promises.

Every run must end. If the syncer would exit with 0, the model must be the best one and contain the planned data. After
faults that lose nothing, it must exit with 0.
"""

import math
import random
from collections import Counter
from collections.abc import Callable
from functools import partial

from fault_simulation import faults
from fault_simulation.checks.completeness import check_completeness
from fault_simulation.checks.marks import expect, marked, read_model
from fault_simulation.network import Quality, network
from fault_simulation.problem import NUM_WEIGHTS, loss_of
from fault_simulation.result_scripts import DivergingScript, SelectingScript, SiteScript
from fault_simulation.scenario import BATCH_SIZE, DEFAULTS, Scenario, log_uniform
from fault_simulation.scheduler import Process, scheduler
from fault_simulation.script import Script
from fault_simulation.services import Service
from fault_simulation.world import Run, World
from hf_diloco.errors import RunDivergedError
from hf_diloco.protocol import messages as ms
from hf_diloco.storage import events
from hf_diloco.storage.checkpoint import load_tensors
from hf_diloco.storage.saved_run import latest_run, run_at_step
from hf_diloco.storage.status_file import Status
from hf_diloco.storage.tape import read_events
from hf_diloco.syncer.status.completeness import is_incomplete
from hf_diloco.syncer.status.scores import selected_score

PREFIX = "result/"
_SCRIPTS = (SelectingScript, SiteScript, SelectingScript, DivergingScript, SelectingScript, SiteScript)
_PATIENCE_STEPS = 2000
_MAX_TRAINED_STEPS = 400  # of all learners
_SHORT_LIFE_STEPS = 15
_MIN_SHARE = 0.85  # of the sites' steps. A run tolerates 5 % of absences, and as much of lost work.

_STAGES: dict[str, Callable[[ms.Message], bool]] = {
    "training": lambda message: isinstance(message, ms.Progress) and message.steps >= 14,
    "last step": lambda message: isinstance(message, ms.Progress) and message.finished,
    "release": lambda message: isinstance(message, ms.Released),
    "goodbye": lambda message: isinstance(message, ms.Goodbye) and message.for_good,  # The last evaluation follows.
}
_STAGES_OF_SELECTION: dict[str, Callable[[ms.Message], bool]] = {
    "last score": lambda message: isinstance(message, ms.ScriptEvaluated) and _is_of_final_model(message),
    "offer": lambda message: isinstance(message, ms.OfferBest),
    "upload": lambda message: isinstance(message, ms.BestTensors),
}


def _is_of_final_model(report: ms.ScriptEvaluated) -> bool:
    return report.latest is not None and report.latest.model == "final"


def script_of(seed: str) -> type[Script]:
    return _SCRIPTS[int(seed.removeprefix(PREFIX)) % len(_SCRIPTS)]


def scenario_of(seed: str) -> Scenario:
    rng, script = random.Random(f"{seed} scenario"), script_of(seed)
    num_learners = rng.choice([2, 3] if script is SiteScript else [1, 1, 2, 3])
    num_fragments = rng.choice([1, 2])
    settings = DEFAULTS | {"expected_learners": num_learners, "recipe_learners": num_learners, "sync_every": 4}
    settings |= {"num_fragments": num_fragments, "syncer_shards": rng.choice([1, 1, num_fragments])}
    settings["checkpoint_every_seconds"] = rng.choice([10, 1000])
    return Scenario(
        step_seconds=log_uniform(rng, 0.5, 2.0),  # A syncer then restarts while its learners still wait for it.
        num_learners=num_learners,
        num_steps=rng.randint(24, 40),
        num_epochs=None,
        data="own",
        counts_own_steps=script is SiteScript,
        file_sizes=(BATCH_SIZE,),
        bad_example=None,
        unreadable_example=None,
        save_steps=rng.randint(5, 9),
        has_mirror=False,
        tape_part_bytes=1 << 30,
        links=Quality(latency_seconds=0.01, bytes_per_second=1e6, break_chance=0.0, redial_seconds=1.0),
        settings=settings,
        replacement_chance=rng.choice([0.0, 1.0]) if script is not SiteScript else 0.0,
        ideal_loss=rng.choice([1.0, 1.5, 2.0]) if script is SelectingScript else None,
    )


def _fill_disk(run: Run, learner: Service) -> None:
    faults.fill_disk(run.world, run)


def _stop_run(run: Run, learner: Service) -> None:
    faults.stop_run(run.world, run)


_HARMLESS: dict[str, Callable[[Run, Service], None]] = {
    "kill syncer": lambda run, learner: run.syncer.kill(),
    "kill syncer at a write": lambda run, learner: run.syncer.kill_at_write(run.world.rng.randint(1, 30)),
    "fill disk": _fill_disk,
    "break link": lambda run, learner: network.partition(learner.name, 20.0),
    "stop run": _stop_run,
}
_HARMFUL: dict[str, Callable[[Run, Service], None]] = {
    "kill learner": lambda run, learner: learner.kill(),
    "preempt learner": lambda run, learner: learner.terminate(),
    "preempt syncer": lambda run, learner: run.syncer.terminate(),
    "kill everything": lambda run, learner: faults.kill_everything(run.world, run),
}


def operate(world: World, seed: str) -> None:
    run, script = world.main, script_of(seed)
    for service in run.learners:
        service.excuses.append(lambda error: script is DivergingScript and isinstance(error, RunDivergedError))
    if script is SiteScript:
        list(run.learners.values())[1].step_seconds *= world.rng.choice([1, 4, 10])
    run.start()
    _strike(run, script)
    if script is DivergingScript and int(seed.removeprefix(PREFIX)) % 12 == 3:  # which is every other such seed
        _keep_killing_syncer(run)
    world.wait_until(lambda: _has_ended(run) or len(world.steps) > _MAX_TRAINED_STEPS, _PATIENCE_STEPS)
    if not _has_ended(run):
        scheduler.fail(f"end: the run does not end, and is still {run.status().state!r}\n{run.status()}")
        return
    check_completeness(run)
    if selected := selected_score(run.status()):  # This holds whatever the exit code is.
        final = _cost_of(run, latest_run(run.directory).tensors())
        expect(selected.cost <= final, f"wrong model: one that scores {selected.cost} replaces the final {final}")
    if run.options["syncer_shards"] == 1:
        _check_rebuilt(run.status())
    if script is DivergingScript:
        _check_divergence(run)
    elif is_incomplete(run.status()):
        summary = "\n".join(run.syncer.process.output)
        expect(run.has_had(*_HARMFUL), f"exit code: nothing was lost, but the run fails\n{summary}")
    elif script is SelectingScript:
        _check_best_model(run)
    else:
        _check_sites(run)


def _has_ended(run: Run) -> bool:
    return run.syncer.is_done or _has_diverged(run)


def _has_diverged(run: Run) -> bool:
    return run.status().divergence is not None and run.status().state == "stopped"


def _keep_killing_syncer(run: Run) -> None:
    """Let no syncer live long enough to see the divergence by itself."""
    world = run.world
    run.faults.append("kill every syncer")
    for _ in range(_MAX_TRAINED_STEPS // _SHORT_LIFE_STEPS):
        world.wait_until(lambda: run.syncer.is_running or _has_ended(run), _PATIENCE_STEPS)
        if world.wait_until(partial(_has_ended, run), _SHORT_LIFE_STEPS):
            return
        run.syncer.kill()


def _strike(run: Run, script: type[Script]) -> None:
    """Draw a stage, and have a fault happen as soon as a message shows that a learner has reached it."""
    world, rng = run.world, run.world.rng
    stages = _STAGES | (_STAGES_OF_SELECTION if script is SelectingScript else {})
    name = rng.choice([*_HARMLESS, *_HARMFUL])
    stage = (
        "training" if name == "stop run" or script is DivergingScript else rng.choice([*stages, "goodbye", "goodbye"])
    )
    fault, reached = (_HARMLESS | _HARMFUL)[name], []

    def strike(learner: Service) -> None:
        scheduler.note(f"FAULT: {name}, at the {stage} of {learner.name}")
        run.faults += [name, f"at the {stage}"]
        fault(run, learner)

    def watch(process: Process, message: ms.Message) -> None:
        if not reached and stages[stage](message):
            reached.append(next(service for service in run.learners if service.name == process.name))
            if name != "stop run":  # which is a command of the operator
                delay = world.scenario.step_seconds * rng.choice([0, 0.1, 0.4])
                scheduler.call_at(scheduler.now + delay, partial(strike, reached[0]))

    world.on_message = watch
    if name == "stop run" and world.wait_until(lambda: reached or _has_diverged(run), _PATIENCE_STEPS) and reached:
        strike(reached[0])


def _cost_of(run: Run, tensors: dict) -> float:
    fragments = [tensor.numpy() for name, tensor in tensors.items() if name != "shaped_by"]
    return abs(loss_of(fragments) - run.world.scenario.ideal_loss)


def _check_best_model(run: Run) -> None:
    """Check that no model is better than the result, whether it is the final one or has a score on the tape."""
    scores = [event.score for event in read_events(run.directory.tape) if isinstance(event, events.BestCheckpoint)]
    lowest = min([_cost_of(run, latest_run(run.directory).tensors()), *(score.cost for score in scores)])
    found = _cost_of(run, read_model(run.directory.model))
    expect(found <= lowest or math.isclose(found, lowest), f"wrong model: it scores {found}, and the best {lowest}")


def _check_rebuilt(status: Status) -> None:
    """Check that the syncer has the best global weights by itself, so that no death of a learner could lose them."""
    for score in (*status.script_results.selected, *status.lost_scores):
        kept = None if score in status.lost_scores else status.kept_models.get(score.stage)
        if score.weights.digest and score.model != "final":
            expect(kept is not None and kept.is_exact, f"lost model: only a learner had the weights of {score}")


def _check_sites(run: Run) -> None:
    fragments = [marked(tensor[:-NUM_WEIGHTS] != 0) for tensor in read_model(run.directory.model).values()]
    names = Counter(scheduler.processes[run.world.steps[mark].pid].name for mark in set.intersection(*fragments))
    planned = {service.name: script.num_planned_steps for service, script in run.learners.items()}
    if run.has_had(*_HARMFUL):
        is_whole = names.total() >= _MIN_SHARE * sum(planned.values())
    else:
        is_whole = all(names[name] >= num_steps for name, num_steps in planned.items())
    expect(is_whole, f"missing data: the model has {dict(names)} of {planned} steps")


def _check_divergence(run: Run) -> None:
    divergence = run.status().divergence
    expect(divergence is not None, "divergence: the run has finished")
    if divergence is not None and divergence.sound_step is not None:
        saved = run_at_step(run.directory, divergence.sound_step)
        # Each shard keeps its own fragments, beside the coordinator's directory.
        files = list(run.directory.path.parent.glob(f"*/*/{saved.checkpoint.path.name}/fragment-*"))
        is_whole = len({file.name for file in files}) == saved.run_spec.layout.num_fragments
        is_finite = all(load_tensors(file)["published"].isfinite().all() for file in files)
        expect(is_whole and is_finite, "divergence: the checkpoint is unsound")
