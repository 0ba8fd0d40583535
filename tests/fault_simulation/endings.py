"""Ends a run with the default settings in each possible way, while its third learner is slow, absent or just back."""

from fault_simulation.checks.marks import check_run, expect
from fault_simulation.checks.results import check_result
from fault_simulation.faults import slow_down
from fault_simulation.network import Quality, network
from fault_simulation.scenario import BATCH_SIZE, DEFAULTS, Scenario
from fault_simulation.scheduler import scheduler
from fault_simulation.services import hf_diloco
from fault_simulation.world import Run, World

_BY_LENGTH = ("steps", "epochs", "tokens")
CASES = [
    f"{ending}/{third}"
    for ending in (*_BY_LENGTH, "stop", "early-stopping", "preemption")
    for third in ("slow", "absent", "returned")
] + ["stop/slow-upload", "steps/hung", "epochs/hung", "steps/stopped", "epochs/stopped"]
_NUM_STEPS = 44  # until the ending begins
_OUTAGE_STEPS = 38  # long enough for a learner to diverge
_SHORT_OUTAGE_STEPS = 8
_SLOW_UPLOAD_STEPS = 120
_PATIENCE_STEPS = 600


def scenario_of(case: str) -> Scenario:
    ending = case.partition("/")[0]
    num_examples = 2 * _NUM_STEPS * BATCH_SIZE  # for the two steady learners
    settings = DEFAULTS | {"expected_learners": 3, "num_fragments": 1, "syncer_shards": 1, "eval_every": 1000}
    settings["recipe_learners"] = 3
    return Scenario(
        step_seconds=1.0 if ending == "preemption" else 20.0,  # its notice is in seconds, like the longest waits
        num_learners=3,
        num_steps=_NUM_STEPS if ending in _BY_LENGTH else 5 * _NUM_STEPS,
        num_epochs=1 if ending == "epochs" else None,
        data="table" if ending == "epochs" else "own",
        counts_own_steps=ending not in ("epochs", "tokens"),
        file_sizes=(num_examples,),
        bad_example=None,
        unreadable_example=None,
        save_steps=1000,
        rate_factor=1.0,  # so that the model has converged when the ending begins
        has_mirror=False,
        tape_part_bytes=1 << 30,
        links=Quality(latency_seconds=0.01, bytes_per_second=1e6, break_chance=0.0, redial_seconds=1.0),
        settings=settings | ({"total_tokens": num_examples} if ending == "tokens" else {}),
    )


def operate(world: World, case: str) -> None:
    ending, _, third = case.partition("/")
    run, step_seconds = world.main, world.scenario.step_seconds
    for script in run.learners.values():
        script.step_seconds = step_seconds
    run.start()
    world.wait_until(lambda: all(script.marks for script in run.learners.values()), _PATIENCE_STEPS)
    for service in run.services:
        service.disable_restarts()
    _disturb_third(run, third)
    if ending not in _BY_LENGTH:
        scheduler.sleep((_OUTAGE_STEPS + 0.5) * step_seconds)
        _end_early(run, ending)
    if not world.wait_until(lambda: not run.syncer.is_running, _PATIENCE_STEPS):
        scheduler.fail(f"end: the run is still {run.status().state!r}")
        return
    steady = list(run.learners.values())[:2]
    check_result(run, began_at=min(world.steps[script.marks[-1]].at for script in steady))
    if ending in _BY_LENGTH:
        check_run(world, run)
    if ending in (*_BY_LENGTH, "stop"):
        expect(run.status().saved_model_loss, "result: the saved model was not evaluated")
    if ending == "early-stopping":
        expect(any(script.final_model for script in run.learners.values()), "result: no learner has the final model")


def _disturb_third(run: Run, how: str) -> None:
    learner = list(run.learners)[2]
    run.faults.append(how)
    if how == "slow":
        slow_down(run, learner, _SLOW_UPLOAD_STEPS, download_factor=1)
    elif how == "slow-upload":  # of a long update, which arrives after the others have left
        slow_down(run, learner, _SLOW_UPLOAD_STEPS, download_factor=1000)
        network.partition(learner.name, _SHORT_OUTAGE_STEPS * run.world.scenario.step_seconds)
    elif how == "absent":
        learner.kill()
    elif how == "stopped":
        script = run.learners[learner]
        script.leaves = script.is_early_stop = True
        run.world.wait_until(lambda: not learner.is_running, _PATIENCE_STEPS)
        expect(run.status().state == "training", "result: a learner that stopped early has waited for the others")
    elif how == "hung":
        run.learners[learner].hangs_when_waiting = True
    else:
        network.partition(learner.name, _OUTAGE_STEPS * run.world.scenario.step_seconds)


def _end_early(run: Run, ending: str) -> None:
    if ending == "stop":
        hf_diloco("stop", run.path, timeout_seconds=_PATIENCE_STEPS * run.world.scenario.step_seconds)
    elif ending == "early-stopping":
        for script in run.learners.values():
            script.leaves = script.is_early_stop = True
    else:  # in the order of `hf-diloco launch`
        for learner in run.learners:
            learner.terminate()
        run.world.wait_until(lambda: not any(learner.is_running for learner in run.learners), _PATIENCE_STEPS)
        run.syncer.terminate()
