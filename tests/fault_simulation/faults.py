"""The faults and operator commands that a seed chooses from.

Each function returns as soon as its fault has begun, so the next one often strikes during the recovery.
"""

import math
import shutil
from collections.abc import Callable
from functools import partial

from fault_simulation.checks import mirrors as mirror_checks
from fault_simulation.checks.results import check_result
from fault_simulation.checks.stops import check_stopped
from fault_simulation.disk import ROOT, disk, used_bytes
from fault_simulation.network import network
from fault_simulation.scenario import LONG_RUN_STEPS, Scenario, log_uniform
from fault_simulation.scheduler import Process, scheduler
from fault_simulation.services import Service, hf_diloco
from fault_simulation.world import Run, World
from hf_diloco.errors import DiLoCoError, LearnerEvictedError, LearnerRefusedError
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.tape import read_events

Fault = Callable[[World, Run], None]


def _duration(world: World) -> float:
    return log_uniform(world.rng, world.scenario.step_seconds, 30 * max(world.scenario.step_seconds, 0.7))


def _choose(world: World, services: list[Service]) -> Service:
    service = world.rng.choice(services)
    scheduler.note(f"  it hits {service.name}")
    return service


def _stop(world: World, services: list[Service]) -> bool:
    """Stop or kill processes. Return whether they had time to save."""
    grace_seconds = world.rng.choice([0, 30 * max(world.scenario.step_seconds, 1)])
    scheduler.note(f"  {'stopping' if grace_seconds else 'killing'} {', '.join(one.name for one in services)}")
    for service in services:
        service.stop(grace_seconds)
    return grace_seconds > 0


def _restart(world: World, run: Run) -> None:
    """Start what an operator has stopped. The first attempt of the syncer often dies, or is preempted."""
    mishap = world.rng.choice([None, "kill", "kill", "preemption", "preemption"])
    if mishap == "kill":
        run.syncer.kill_at_write(world.rng.randint(1, 120))
    elif mishap == "preemption":  # while stopped learners still wait for their machines
        for server in run.servers:
            server.start()
        world.wait_until(lambda: all(server.is_running for server in run.servers), 100)
        scheduler.sleep(3 * world.scenario.step_seconds * world.rng.random())
        scheduler.note(f"  {run.syncer.name} is preempted")
        run.faults.append("preempt")
        run.syncer.terminate()
    run.start()


def _expect(services: list[Service], kind: type[Exception]) -> None:
    for service in services:
        service.excuses.append(lambda error: isinstance(error, kind))


# Processes, disks and links


def kill(world: World, run: Run) -> None:
    _choose(world, run.services).kill()


def kill_everything(world: World, run: Run) -> None:
    for service in run.services:
        service.kill()


def kill_at_write(world: World, run: Run) -> None:
    _choose(world, run.servers).kill_at_write(world.rng.randint(1, 100))


def cut_power(world: World, run: Run) -> None:
    server = _choose(world, run.servers)
    server.kill_at_write(world.rng.randint(1, 100), partial(disk.cut_power, ROOT / server.name))


def fill_disk(world: World, run: Run) -> None:
    _limit_disk(run, _choose(world, run.servers), 0, min(_duration(world), 200))


def nearly_fill_disk(world: World, run: Run) -> None:
    """Leave the syncer room for its tape and some merges, but not for a checkpoint."""
    checkpoint_bytes = max(map(used_bytes, run.path.glob("checkpoints/step-*")), default=0)
    capacity_bytes = used_bytes(run.path) + round(0.9 * checkpoint_bytes)
    run.faults.append("fill_disk")  # The journal and the tape may fill the rest.
    _limit_disk(run, run.syncer, capacity_bytes, min(world.rng.uniform(10, 25) * world.scenario.step_seconds, 200))


def _limit_disk(run: Run, server: Service, capacity_bytes: int, seconds: float) -> None:
    disk.limit(server.name, capacity_bytes, until=scheduler.now + seconds)
    _excuse_full_disk(run, server)


def _excuse_full_disk(run: Run, server: Service) -> None:
    for service in (server, run.syncer):  # A syncer that is stopped reports what a shard could not write.
        service.excuses.append(lambda error: "No space left" in str(error))


def stop_on_full_disk(world: World, run: Run) -> None:
    """Stop or signal a run while a disk has no room for a checkpoint, and often none for its journal either."""
    rng, step_seconds = world.rng, world.scenario.step_seconds
    if not world.wait_until(lambda: run.status().merges or run.syncer.is_done, 100) or run.syncer.is_done:
        return
    server = _choose(world, [*run.servers, *run.servers[1:]])
    directory = ROOT / server.name
    checkpoint_bytes = max(map(used_bytes, directory.glob("checkpoints/step-*")), default=0)
    capacity_bytes = used_bytes(directory) + round(rng.choice([0, 0, 0.9]) * checkpoint_bytes)
    seconds = rng.choice([math.inf, math.inf, rng.uniform(5, 20) * step_seconds])
    run.faults.append("fill_disk")
    disk.limit(server.name, capacity_bytes, until=scheduler.now + seconds, spares_tape=True)
    _excuse_full_disk(run, server)
    scheduler.sleep(rng.choice([0, rng.uniform(2, 10)]) * step_seconds)
    if rng.random() < 0.6:
        run.faults.append("stop_run")
        stop_run(world, run, timeout_steps=rng.choice([0, 15, 15]))
    else:
        for service in dict.fromkeys([rng.choice([run.syncer, server]), run.syncer]):
            scheduler.note(f"  {service.name} gets a signal")
            run.faults.append("preempt")
            service.stop(grace_seconds=30 * max(step_seconds, 1))
        run.start()
    disk.limit(server.name, 0, until=scheduler.now)


def preempt(world: World, run: Run) -> None:
    _choose(world, run.services).terminate()


def partition(world: World, run: Run) -> None:
    network.partition(_choose(world, run.services).name, _duration(world))


def slow_link(world: World, run: Run) -> None:
    """Make a learner's upload of the model take up to 60 steps, for a while or until the end."""
    service = _choose(world, list(run.learners))
    slow_down(run, service, log_uniform(world.rng, 4, 60), world.rng.choice([1, 5, 5]))
    if world.rng.random() < 0.5:
        scheduler.call_at(scheduler.now + 15 * world.scenario.step_seconds, network.slowdowns.pop, service.name, None)


def slow_down(run: Run, learner: Service, upload_steps: float, download_factor: float) -> None:
    scenario = run.world.scenario
    model_seconds = 2 * scenario.num_marks * run.options["num_fragments"] / scenario.links.bytes_per_second
    slowdown = upload_steps * scenario.step_seconds / model_seconds
    network.slowdowns[learner.name] = slowdown, slowdown / download_factor


def long_outage(world: World, run: Run) -> None:
    """Cut a process off for so long that the learners' parameters diverge from the global ones."""
    network.partition(_choose(world, run.services).name, world.rng.uniform(35, 50) * world.scenario.step_seconds)


def freeze(world: World, run: Run) -> None:
    """Suspend all threads of a process. Its connections stay up, as they do when a helper process serves them."""
    if (service := _choose(world, run.services)).is_running:
        seconds = _duration(world)
        service.process.frozen_until = scheduler.now + seconds
        for learner in [service] if service in run.learners else run.learners:
            if learner.is_running:
                learner.process.disturb(seconds)


# Learners


def hang(world: World, run: Run) -> None:
    """Block a learner's training thread for a while or, if steps are long, until the launcher kills it."""
    is_permanent = world.scenario.step_seconds > 3 and world.rng.random() < 0.5
    run.learners[_choose(world, list(run.learners))].pause_seconds = math.inf if is_permanent else 3 * _duration(world)


def restart_in_outage(world: World, run: Run) -> None:
    """Let the learners train without a syncer, and end their processes before it returns."""
    run.syncer.stop()
    num_steps = len(world.steps)
    scheduler.sleep(world.rng.uniform(3, 40) * world.scenario.step_seconds)
    is_graceful = _stop(world, list(run.learners))
    # With several learners, the first to return may finish the run or leave the others' checkpoints behind.
    if is_graceful and len(run.learners) == 1 and run.options["on_arrival"] == "carry":
        run.outage_marks.update(range(num_steps, len(world.steps)))
    run.start()


def preempt_learner(world: World, run: Run) -> None:
    _choose(world, list(run.learners)).terminate()


def write_nan(world: World, run: Run) -> None:
    run.learners[_choose(world, list(run.learners))].num_faulty_steps = 1


def join(world: World, run: Run) -> None:
    run.add_learner().start()


def leave(world: World, run: Run) -> None:
    if others := [one for one in list(run.learners)[run.options["min_quorum"] :] if one is not run.fresh_learner]:
        script = run.learners[_choose(world, others)]
        script.leaves, script.ends_loop = True, world.rng.random() < 0.5


def evict(world: World, run: Run) -> None:
    if run.status().merges and (others := list(run.learners)[1:]):
        service = _choose(world, others)
        _expect([service], LearnerEvictedError)
        learner_id = run.learners[service].learner_id
        hf_diloco("evict", run.path, learner_id)
        scheduler.sleep(_duration(world))
        hf_diloco("evict", run.path, learner_id, undo=True)


# Ways to continue a run


def stop_run(world: World, run: Run, timeout_steps: int = 100) -> None:
    """Stop the run with `hf-diloco stop`, and resume it."""
    if not run.syncer.is_running or run.status().state != "training":
        return
    for service in (run.syncer, *run.learners):
        service.disable_restarts()
    running = [service for service in run.learners if service.is_running]
    began_at, timeout_seconds = scheduler.now, timeout_steps * max(world.scenario.step_seconds, 1)
    try:
        hf_diloco("stop", run.path, timeout_seconds=timeout_seconds)
    except DiLoCoError as error:
        scheduler.note(f"  it fails: {error}")
        blames_disk = run.has_had("fill_disk") and "No space left" in str(error)
        if not blames_disk and "has died" not in str(error):  # of an earlier fault
            raise
    else:
        check_stopped(run)
    if scheduler.now >= began_at + timeout_seconds:
        # Two uploads on a slowed link can outlast the timeout. Its steps must still be merged or reported as lost.
        running = [service for service in running if service.name not in network.slowdowns]
    if run.status().state == "stopped" and run.options["on_arrival"] == "carry":
        run.safe_marks.update(mark for service in running for mark in run.learners[service].marks)
    if run.syncer.process and any("The global model is in" in text for text in run.syncer.process.output):
        check_result(run, began_at)
    run.start()


def change_settings(world: World, run: Run) -> None:
    _stop(world, [run.syncer])
    run.options |= {"sync_every": world.rng.randint(3, 8), "wire_format": world.rng.choice(["fp32", "bf16", "int8"])}
    _restart(world, run)


def scale_rate(world: World, run: Run) -> None:
    _stop(world, [run.syncer])
    run.options["lr_scale"] = run.options.get("lr_scale", 1.0) / 2
    _restart(world, run)


def reshard(world: World, run: Run) -> None:
    """Change the number of shards, which needs a graceful stop that has collected all fragments."""
    run.syncer.stop(grace_seconds=30 * max(world.scenario.step_seconds, 1))
    if run.syncer.process and any("The global model is in" in text for text in run.syncer.process.output):
        _stop(world, run.servers)
        run.options["syncer_shards"] = world.rng.randint(1, run.options["num_fragments"])
        scheduler.note(f"  to {run.options['syncer_shards']} shards")
    _restart(world, run)


def roll_back(world: World, run: Run) -> None:
    """Roll back to any checkpoint. Learners that the operator forgets to stop are refused, and restart."""
    forgets_learners = world.rng.random() < 0.3
    _stop(world, run.servers)
    if forgets_learners and not world.released_at:
        _expect(list(run.learners), LearnerRefusedError)
    else:
        _stop(world, list(run.learners))
    if not run.has_had("reshard") and (steps := run.checkpoint_steps()):
        best_steps = [best.kept.named_step for best in run.promises.owed if best.kept.named_step in steps]
        returns_to_best = best_steps and world.scenario.ideal_loss is not None and world.rng.random() < 0.7
        run.options["rollback_to"] = world.rng.choice(best_steps if returns_to_best else list(steps))
        run.promises.roll_back(steps[run.options["rollback_to"]], run.job.lowest_costs)
        if world.scenario.data != "own" and world.rng.random() < 0.3:
            run.options["skip_data"] = True
        scheduler.note(f"  to step {run.options['rollback_to']}{', skipping data' * ('skip_data' in run.options)}")
        if run.options["syncer_shards"] > 1:
            for server in run.servers:
                server.excuses.append(partial(_gives_up_rollback, run))
    _restart(world, run)


def _gives_up_rollback(run: Run, error: Exception) -> bool:
    """Resume without the rollback if it is refused, because a shard no longer has that checkpoint."""
    if is_refused := any(text in str(error) for text in ("was not rolled back", "choose another step")):
        _omit_rollback(run)
        scheduler.call_at(scheduler.now, run.syncer.kill)
    return is_refused


def _omit_rollback(run: Run) -> None:
    for name in ("rollback_to", "skip_data"):
        run.options.pop(name, None)


def extend(world: World, run: Run) -> None:
    """Lengthen the run, before or after it has finished."""
    passes_epochs = "epochs" in run.options or world.rng.random() < 0.5  # to the syncer too
    follows_learners = run.job.num_epochs is not None and not passes_epochs
    waits_for_end = follows_learners or world.rng.random() < 0.5
    if waits_for_end and not world.wait_until(lambda: run.syncer.is_done, 200):
        return
    if follows_learners and not latest_run(run.directory).history(run.directory.tape).finished:
        return  # it was stopped while it waited for a learner, and only the syncer's options extend such a run at once
    _stop(world, [*run.learners, *run.servers])
    run.options["extend"] = True
    if "total_tokens" in run.options:
        run.options["total_tokens"] += 50
    elif run.job.num_epochs is None:
        run.options["total_steps"] = run.job.num_steps = run.job.num_steps + 8
    else:
        run.job.num_epochs += 1
        if passes_epochs:
            run.options["epochs"] = run.job.num_epochs
    _restart(world, run)


def _erase_disks(run: Run) -> None:
    for server in run.servers:
        server.stop()
    shutil.rmtree(run.disks, ignore_errors=True)
    _omit_rollback(run)  # its checkpoint is gone


def lose_run(world: World, run: Run) -> None:
    """Lose the disks of a run that has no mirror. All learners restart, and so does a node without a checkpoint."""
    _stop(world, list(run.learners))
    _erase_disks(run)
    run.promises.lose_disks()
    run.first_mark = len(world.steps)
    newest = [path for script in run.learners.values() for path in script.checkpoints()[-1:]]
    world.only_copies = [(path / "marks").read_bytes() for path in newest]
    _expect(list(run.learners), LearnerRefusedError)
    run.fresh_learner = run.add_learner()
    if world.rng.random() < 0.5:
        world.at_next_upload.append(partial(_interrupt_upload, world, run))
    run.start()


def lose_run_and_upload(world: World, run: Run) -> None:
    """Lose a run whose learners have checkpoints, and cut off the first that sends one to the new run."""
    world.wait_until(lambda: all(script.checkpoints() for script in run.learners.values()), 100)
    run.faults += ["lose_run", "partition"]
    lose_run(world, run)
    world.at_next_upload[:] = [lambda learner: network.partition(learner.name, 30 * world.scenario.step_seconds)]


def _interrupt_upload(world: World, run: Run, learner: Process) -> None:
    """Make a new run begin again, while its learners hold checkpoints of different steps."""
    if world.rng.random() < 0.3:
        scheduler.note(f"  {run.syncer.name} is killed during the upload of {learner.name}")
        run.syncer.kill()
    else:
        scheduler.note(f"  {learner.name} is cut off during its upload")
        run.faults.append("partition")
        network.partition(learner.name, _duration(world))


def copy_directory(world: World, run: Run) -> None:
    """Continue a copy of the run's directories beside the run. The copy is not given the mirror."""
    _stop(world, run.servers)
    if len(world.runs) == 1 and run.checkpoint_steps():
        copy = run.offshoot("copy", without=("mirror",))
        shutil.copytree(run.disks, copy.disks)
        copy.start()
    run.start()


def branch(world: World, run: Run) -> None:
    """Train a few steps from a checkpoint of the run, while the run continues."""
    if len(world.runs) > 1 or not (steps := run.checkpoint_steps()):
        return
    step, parent_tape = world.rng.choice(list(steps)), list(read_events(run.directory.tape))
    try:
        hf_diloco("branch", run.path, ROOT / "branch" / "syncer", at=step)
    except DiLoCoError as error:
        scheduler.note(f"  it is refused: {error}")
        is_on_other_hosts = run.options["syncer_shards"] > 1 or run.has_had("reshard")
        if is_on_other_hosts or step not in run.checkpoint_steps() or "Repeat the command" in str(error):
            return
        raise
    scheduler.note(f"  at step {step}")
    child = run.offshoot("branch", without=("mirror", "rollback_to", "skip_data"))
    child.parent_tape = parent_tape
    child.job.evaluated = []
    if "total_tokens" in child.options:
        child.options["total_tokens"] += 50
    elif child.job.num_epochs is None:
        child.options["total_steps"] = child.job.num_steps = run.job.num_steps + 12
    _restart(world, child)


def await_best_model(world: World, run: Run) -> None:
    """Delay the next fault until the run has a best model to lose."""
    world.wait_until(lambda: run.promises.owed or run.syncer.is_done, 100)


# The mirror


def restore(world: World, run: Run) -> None:
    """Lose the disks of a run whose status says that it is mirrored."""
    if world.wait_until(partial(mirror_checks.reports_success, world), 20):
        scheduler.note("  the disks are lost")
        mirrored_at = mirror_checks.mirrored_at(run.status())
        _erase_disks(run)
        run.promises.lose_disks(mirrored_at)
        if world.released_at:  # they would exit, although the restored run may need them
            _stop(world, list(run.learners))
        _restart(world, run)


def fail_requests(world: World, run: Run) -> None:
    world.bucket.failure_chance = world.rng.choice([0.03, 0.3, 1.0])
    world.bucket.fails_until = scheduler.now + _duration(world)
    run.syncer.excuses.append(lambda error: "503" in str(error))


def deny_deletes(world: World, run: Run) -> None:
    world.bucket.denies_deletes_until = scheduler.now + 3 * _duration(world)


def expire_objects(world: World, run: Run) -> None:
    """Delete the oldest objects of the mirror, as a bucket's lifecycle rule does."""
    if world.wait_until(partial(mirror_checks.reports_success, world), 20):
        keys = [key for key in world.bucket.objects if key not in world.user_files]
        for key in keys[: world.rng.randint(1, len(keys))]:
            del world.bucket.objects[key]
        world.expired_at = scheduler.now


def add_user_files(world: World, run: Run) -> None:
    if world.bucket.objects:
        world.user_files = dict.fromkeys(["notes.txt", "model/earlier/weights.safetensors"], b"not from this run")
        world.bucket.objects |= world.user_files


_OF_PROCESSES = [kill, kill_everything, kill_at_write, cut_power, fill_disk, preempt, partition, freeze]
_OF_LEARNERS = [hang, restart_in_outage, restart_in_outage, write_nan, join, leave, evict]
_COMMANDS = [
    stop_run,
    stop_run,
    change_settings,
    scale_rate,
    reshard,
    branch,
    branch,
    roll_back,
    roll_back,
    roll_back,
    extend,
]
_CALM_CHANCES = {stop_run: 0.7, join: 0.3, leave: 0.2}
_OF_MIRROR = [restore, restore, fail_requests, deny_deletes, expire_objects, add_user_files, copy_directory]


def _stops_on_full_disk(scenario: Scenario, seed: int) -> bool:
    """Choose seeds by their number, which changes no other seed. These remainders spare those of test_simulation.py."""
    remainders = (4, 5, 6, 9, 10, 11, 12) if scenario.settings["syncer_shards"] > 1 else (4, 5)
    return not scenario.is_calm and seed % 13 in remainders


def draw_faults(world: World, seed: int) -> list[Fault]:
    if world.scenario.loses_upload:
        return [lose_run_and_upload]
    kinds = 2 * _OF_PROCESSES + _OF_LEARNERS + _COMMANDS
    kinds += 3 * _OF_MIRROR if world.scenario.has_mirror else 2 * [lose_run]
    if world.scenario.is_calm:
        faults = [fault for fault, chance in _CALM_CHANCES.items() if world.rng.random() < chance]
        world.rng.shuffle(faults)
    else:
        faults = world.rng.choices(kinds, k=world.rng.choice([1, 2, 2, 3, 3, 4, 4, 5, 6]))
    if "wire_format" not in world.scenario.settings and world.rng.random() < 0.4:
        faults.insert(0, slow_link)
    if world.scenario.ideal_loss is not None and not world.scenario.is_calm:
        threats = [fill_disk, branch, roll_back, restore if world.scenario.has_mirror else kill_everything]
        faults[3:] = [await_best_model, *world.rng.sample(threats, 2)]
        if world.rng.random() < 0.5:
            faults.insert(0, nearly_fill_disk)
    if world.scenario.rejection_chance and stop_run not in faults:
        faults.insert(world.rng.randint(0, len(faults)), world.rng.choice([stop_run, preempt_learner]))
    if _stops_on_full_disk(world.scenario, seed):
        faults.insert(0, stop_on_full_disk)
    has_outage = world.scenario.num_steps == LONG_RUN_STEPS and not world.scenario.is_calm
    return [long_outage, *faults] if has_outage else faults
