"""The processes of a simulation, and its own record of what they have trained and sent."""

import itertools
import math
import random
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from fault_simulation.checks.best_models import Promises
from fault_simulation.departures import departures
from fault_simulation.disk import ROOT, disk
from fault_simulation.network import network
from fault_simulation.problem import exact_values, merged_values
from fault_simulation.scenario import BATCH_SIZE, DEFAULTS, Scenario, log_uniform
from fault_simulation.scheduler import Process, current_process, scheduler
from fault_simulation.script import BadExampleError, Job, Script, Step
from fault_simulation.services import Service, hf_diloco
from fault_simulation.store import Bucket, buckets
from hf_diloco.errors import RunDivergedError, SyncerUnreachableError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.shards import STOPPED_WAITING
from hf_diloco.storage.events import Event, Extended
from hf_diloco.storage.rollback import named_checkpoints
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import Status, as_status, write_status
from hf_diloco.storage.tape import read_events

_FIRST_REPLACEMENT_ID = 100  # The first machine of each site has the site's number as its id.


class World:
    """The main run, its mirror, and any runs that were copied from it."""

    def __init__(self, scenario: Scenario, rng: random.Random, script_type: type[Script] = Script) -> None:
        self.scenario = scenario
        self.script_type = script_type
        self.on_message: Callable[[Process, ms.Message], None] = lambda *_: None
        self.rng = rng
        self.steps: list[Step] = []
        self.updates: dict[tuple[str, int], tuple[ms.Update, Tensor]] = {}  # by id and fragment
        self.bucket = buckets["mirror"] = Bucket(request_seconds=scenario.step_seconds * log_uniform(rng, 0.001, 0.1))
        self.expired_at = -1.0  # when the mirror last lost an object
        self.user_files: dict[str, bytes] = {}  # in the mirror
        self.only_copies: list[bytes] = []  # the learners' last checkpoints of a run that was lost
        self.released_at: dict[Process, float] = {}  # when each learner was last told that the run is over
        self.returned_when_done: set[str] = set()  # learners that reconnected after their last epoch
        self.at_next_upload: list[Callable[[Process], None]] = []  # called when a learner sends an initial model
        self._out_of_epochs: set[Process] = set()
        self.lr_scales: dict[int, list[float]] = {}  # by learner process, of each syncer that has welcomed it
        self.welcomed_by: dict[int, set[int]] = {}  # by learner process, the incarnations of those syncers
        self.runs: list[Run] = []
        self.replacement_ids = itertools.count(_FIRST_REPLACEMENT_ID)
        self.second_corpus_ids = {1}
        merged_values.clear()
        exact_values.clear()
        disk.reset(flush_seconds=scenario.step_seconds * log_uniform(rng, 0.0005, 0.02))
        network.reset(scenario.links, self._observe)
        mirror = {"mirror": "simulated://mirror"} if scenario.has_mirror else {}
        self.main = Run(self, "main", scenario.settings | mirror, scenario.num_learners)

    def _observe(self, learner: Process, message: ms.Message, payload: Tensor | None) -> None:
        departures.observe(learner, message)
        self.on_message(learner, message)
        match message:
            case ms.SupplyFragment():
                self._run_of(learner).begin()
                if self.at_next_upload:
                    scheduler.call_at(scheduler.now, self.at_next_upload.pop(), learner)
            case ms.Welcome():
                run = self._run_of(learner)
                self.lr_scales.setdefault(learner.pid, []).append(run.options.get("lr_scale", 1.0))
                self.welcomed_by.setdefault(learner.pid, set()).add(message.incarnation)
            case ms.Released():
                self.released_at[learner] = scheduler.now
            case ms.Update():
                self.updates[message.update_id, message.fragment_index] = message, payload.clone()
            case ms.DataLease(is_complete=True):
                self._out_of_epochs.add(learner)
            case ms.Hello() if learner in self._out_of_epochs:
                self.returned_when_done.add(learner.name)

    def _run_of(self, learner: Process) -> Run:
        return next(run for run in self.runs if learner.name.startswith(f"{run.name}/"))

    def write_status(self, path: Path, status: dict[str, Any]) -> None:
        """Stand in for the function with which a syncer writes its status."""
        write_status(path, status)
        if "eval_every" in self.scenario.settings:
            run = next(run for run in self.runs if run.path == path.parent)
            run.promises.review(as_status(status), run.directory, run.job.evaluated)

    def wait_until(self, condition: Callable[[], object], num_steps: float) -> bool:
        """Wait for at most the time of ``num_steps`` steps, and return whether the condition holds."""
        deadline = scheduler.now + num_steps * self.scenario.step_seconds
        while not (holds := condition()) and scheduler.now < deadline:
            scheduler.sleep(self.scenario.step_seconds * self.rng.uniform(0.5, 1.5))
        return bool(holds)


class Run:
    """A syncer, its shards and its learners."""

    def __init__(self, world: World, name: str, options: dict[str, Any], num_learners: int) -> None:
        world.runs.append(self)
        self.world = world
        self.name = name
        self.options = options  # of `hf-diloco syncer`
        self.disks = ROOT / name  # has a directory for the syncer, and one for each shard
        self.path = self.disks / "syncer"
        self.first_mark = 0  # earlier steps belong to a run that was lost
        self.counts_own_steps = world.scenario.counts_own_steps  # otherwise, its learners share its length
        self.fresh_learner: Service | None = None  # after a lost run, the only one that is sure to be admitted
        self.faults: list[str] = []
        self.safe_marks: set[int] = set()  # steps that a stop or a restart must not lose
        self.outage_marks: set[int] = set()  # likewise, as long as their learner keeps its disk
        self.parent_tape: list[Event] = []  # of the run that this one was branched from
        self.refused_epochs: list[int] = []  # The scripts were set to these until the run advised another number.
        self.promises = Promises()
        self.num_syncer_starts = 0  # including those of a run that this one continues
        self.syncer_started_at = 0.0
        self._extended_at = 0.0  # when a syncer last started with --extend
        self._port = 1000 * len(world.runs)
        self.job = Job(f"127.0.0.1:{self._port}", world.scenario.num_steps, world.scenario.num_epochs)
        self.syncer = self._service("syncer", self._run_syncer)
        self.syncer.excuses.append(lambda error: STOPPED_WAITING in str(error))
        self._shards = [
            self._service(f"shard-{index}", partial(self._run_shard, index))
            for index in range(1, world.scenario.settings["num_fragments"])
        ]
        self._started_ids: set[int] = set()
        self.learners: dict[Service, Script] = {}
        for _ in range(num_learners):
            self.add_learner()

    @property
    def servers(self) -> list[Service]:
        return [self.syncer, *self._shards[: self.options["syncer_shards"] - 1]]

    @property
    def services(self) -> list[Service]:
        return [*self.servers, *self.learners]

    @property
    def directory(self) -> RunDirectory:
        return RunDirectory(self.path, create=False)

    def status(self) -> Status:
        return self.directory.load_status() if self.path.exists() else Status()

    def checkpoint_steps(self) -> dict[int, int]:
        """Return the steps that commands accept, each with the global step of its checkpoint."""
        if not self.path.exists():
            return {}
        return {step: outer_step for step, (outer_step, _) in named_checkpoints(self.directory).items()}

    def service_name(self, learner_id: int) -> str | None:
        """Return the name of the processes that have had an id, or None if the id is inherited from another run."""
        return next((one.name for one, script in self.learners.items() if learner_id in script.learner_ids), None)

    @property
    def stopped_ids(self) -> set[int]:
        """The ids of all machines of the sites that the user has stopped."""
        return {learner_id for script in self.learners.values() if script.leaves for learner_id in script.learner_ids}

    def has_had(self, *faults: str) -> bool:
        return any(fault in self.faults for fault in faults)

    def begin(self) -> None:
        """Record that a new run gets its model. Its --total-steps are those of a recipe, whatever the scripts count."""
        self.counts_own_steps = self.world.scenario.counts_own_steps and "total_steps" not in self.options

    @property
    def budget(self) -> int | None:
        """The tokens that the run should train, if its length is set in tokens or in the steps of a recipe."""
        if not self.counts_own_steps and self.job.num_epochs is None:
            return self.options.get("total_tokens", self.job.num_steps * self.options["recipe_learners"] * BATCH_SIZE)
        return self.options.get("total_tokens")

    def offshoot(self, name: str, *, without: tuple[str, ...]) -> Run:
        """Return a second run with the same history and options. It is not started yet."""
        options = {key: value for key, value in self.options.items() if key not in without}
        # A run by epochs waits an hour for the only reader of a dataset.
        needs_second_reader = self.world.scenario.has_second_corpus and self.job.num_epochs and len(self.learners) > 1
        run = Run(self.world, name, options | {"min_quorum": 1}, 2 if needs_second_reader else 1)
        vars(run.job).update(vars(self.job), address=run.job.address, clocks=list(self.job.clocks))
        run.first_mark, run.faults = self.first_mark, list(self.faults)
        run.num_syncer_starts = self.num_syncer_starts
        run.counts_own_steps = self.counts_own_steps
        return run

    def start(self) -> None:
        for service in self.services:
            if service not in self.learners or not self.learners[service].leaves:
                service.start()
            else:  # if it had finished, its model is that of a run which may now be extended or rolled back
                self.learners[service].final_model = None

    def add_learner(self) -> Service:
        world, site = self.world, len(self.learners)
        step_seconds = world.scenario.step_seconds * world.rng.choice([1, 1, 1, 1.3, 4] if site else [1])
        disks = ROOT / "learners" / self.name
        script = world.script_type(world.scenario, self.job, site, [site], disks, step_seconds, world.steps)
        service = self._service(f"learner-{site}", partial(self._run_learner, script))
        service.excuses.append(lambda error: isinstance(error, SyncerUnreachableError | BadExampleError))
        service.excuses.append(self._adopts_epochs)
        self.learners[service] = script
        return service

    def _adopts_epochs(self, error: Exception) -> bool:
        """Follow the advice of a run that has continued from a checkpoint from before its extension."""
        found = re.search(r"epochs, but the run trains (\d+)", str(error))
        # An extension takes effect when a learner joins, so an early rollback cancels it.
        is_extended = any(isinstance(event, Extended) for event in read_events(self.directory.tape)) if found else True
        if is_expected := bool(found) and (self.has_had("restore", "branch") or not is_extended):
            self.refused_epochs.append(self.job.num_epochs)
            self.job.num_epochs = int(found[1])
        return is_expected

    def _service(self, name: str, main: Callable[[], bool]) -> Service:
        service = Service(f"{self.name}/{name}", main, self.world.scenario.step_seconds)
        # A new run checks the free space, and refuses its first learner.
        service.excuses.append(lambda error: self.has_had("fill_disk") and "GB of disk space" in str(error))
        return service

    def _run_syncer(self) -> bool:
        may_extend = "extend" in self.options
        if may_extend:  # it waits for a learner, even if the run has finished again
            self._extended_at = scheduler.now
            next(iter(self.learners)).start()
        self.syncer_started_at = scheduler.now
        self.num_syncer_starts += 1
        unset = DEFAULTS.items() & self.world.scenario.settings.items()
        options = {name: value for name, value in self.options.items() if (name, value) not in unset}
        exit_code = hf_diloco("syncer", listen=self.job.address, run_dir=self.path, no_tls=True, **options)
        if exit_code == RunDivergedError.exit_code:  # As in the examples for clusters, it is not started again.
            self.syncer.disable_restarts()
        return exit_code == 0 and not (may_extend and current_process().was_signalled)  # it may not have begun

    def _run_shard(self, index: int) -> bool:
        listen = f"127.0.0.1:{self._port + index}"
        hf_diloco("shard", self.job.address, index=index, shard_dir=ROOT / current_process().name, listen=listen)
        return self.syncer.is_done

    def _replace_machine(self, script: Script) -> None:
        script.learner_ids.append(next(self.world.replacement_ids))
        if script.site == 1:
            self.world.second_corpus_ids.add(script.learner_id)
        self.outage_marks.clear()
        scheduler.note(f"  on an empty disk, as learner {script.learner_id}")

    def _run_learner(self, script: Script) -> bool:
        chance = self.world.scenario.replacement_chance
        if script.learner_id in self._started_ids and chance and scheduler.rng.random() < chance:
            self._replace_machine(script)
        self._started_ids.add(script.learner_id)
        script.main()
        if script.site == 0 and self.world.released_at.get(current_process(), math.inf) < self._extended_at:
            return False  # it was still exiting when `_run_syncer` tried to start it
        return script.final_model is not None or script.leaves
