"""Starts the syncer and the scripts of a job as simulated processes."""

import gc
import math
import os
import re
import signal
import traceback
from collections.abc import Callable
from functools import partial

import torch
from fault_simulation.disk import ROOT
from fault_simulation.scheduler import scheduler
from fault_simulation.services import hf_diloco
from fault_simulation.threads import Event, Thread
from greenlet import getcurrent

from hf_diloco.errors import LearnerRefusedError, SyncerUnreachableError, UnsupportedError
from hf_diloco.integrations.autoattach import hooks
from hf_diloco.launcher.learner import as_variables
from hf_diloco.storage.run_directory import RunDirectory
from recipes import isolation, loop_scripts, trainer_script
from recipes.scenario import Machine, Recipe, Scenario
from recipes.training import Attempt, Step

_ADDRESS = "127.0.0.1:29600"
SCRIPTS = {
    "trainer": trainer_script.main,
    "epochs": loop_scripts.by_epochs,
    "by hand": loop_scripts.accumulating_by_hand,
    "break": loop_scripts.with_break,
    "while": loop_scripts.with_while,
    "explicit": loop_scripts.explicit,
    "own epochs": loop_scripts.with_own_checkpoint_by_epochs,
    "own steps": loop_scripts.with_own_checkpoint_by_steps,
}


class Program:
    """A process that starts after a delay. Its exit code stays None if it is killed."""

    def __init__(self, name: str, main: Callable[[], int], delay_seconds: float = 0.0) -> None:
        self.process = scheduler.new_process(name)
        self.exit_code: int | None = None
        self.started_at = self.exited_at = math.inf
        self.is_interrupted = False
        self.exited = Event()
        self.process.at_exit.append(self.exited.set)
        Thread(self._run, (main, delay_seconds), process=self.process).start()

    @property
    def terminal(self) -> list[str]:
        return self.process.output + self.process.warnings

    @property
    def stack(self) -> str:
        return "".join(traceback.format_stack(self._main_task.gr_frame))

    def has_said(self, text: str) -> bool:
        return any(text in line for line in self.terminal)

    def has_warned(self, text: str) -> bool:
        return any(text in line for line in self.process.warnings)

    def kill(self) -> None:
        self.is_interrupted = True
        self.process.kill()

    def terminate(self) -> None:
        """Send SIGTERM. A learner's handler needs the frame that the signal interrupts."""
        self.is_interrupted = True
        if self.process.is_alive and callable(handler := self.process.handlers.get(signal.SIGTERM)):
            Thread(lambda: handler(signal.SIGTERM, self._main_task.gr_frame), process=self.process).start()
        else:
            self.process.kill()

    def _run(self, main: Callable[[], int], delay_seconds: float) -> None:
        self._main_task = getcurrent()
        scheduler.sleep(delay_seconds)
        scheduler.note(f"{self.process.name} starts")
        self.started_at = scheduler.now
        self.exit_code = main()
        self.exited_at = scheduler.now
        scheduler.note(f"{self.process.name} exits with {self.exit_code}")
        self.process.kill()


class Script(Program):
    """A training script, as `hf-diloco join` runs it."""

    def __init__(self, attempt: Attempt, variables: dict[str, str]) -> None:
        super().__init__(attempt.directory.name, partial(self._main, variables), attempt.machine.delay_seconds)
        self.attempt = attempt
        isolation.isolate(self.process)
        # Accelerate collects garbage in each script, which must not run the finalizers of one that has exited.
        self.process.at_exit.append(gc.freeze)

    @property
    def connected_at(self) -> float:
        """When the syncer announced the connection in which this script began its first step."""
        began_at = self.attempt.steps[0].began_at
        announcement = re.compile(rf"connected from .*, pid {self.process.pid}\b")
        return max(seconds for seconds, _, text in scheduler.log if seconds <= began_at and announcement.search(text))

    def _main(self, variables: dict[str, str]) -> int:
        os.environ.update(variables)
        self.attempt.directory.mkdir(parents=True, exist_ok=True)
        exit_code = 0
        try:
            with hooks.program():
                SCRIPTS[self.attempt.recipe.shape](self.attempt)
        except SystemExit as error:
            exit_code = error.code or 0
        except (torch.OutOfMemoryError, SyncerUnreachableError, LearnerRefusedError) as error:
            print(error)
            return 1
        except UnsupportedError as error:
            print(error)
            return error.exit_code
        isolation.run_exit_handlers()
        return exit_code


def train_alone(recipe: Recipe) -> Attempt:
    """Run a script without a syncer, and return what it has trained."""
    directory = ROOT / f"alone-{len(scheduler.processes)}"
    script = Script(Attempt(Machine(recipe, 0.0, 0.0), recipe, directory, []), {})
    script.exited.wait()
    assert script.exit_code == 0, script.terminal
    assert (directory / "final").exists()
    return script.attempt


class Job:
    """All processes that a scenario has started so far, and their steps."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.path = ROOT / "run"
        self.outputs = ROOT / "outputs"
        self.steps: list[Step] = []
        self.syncers: list[Program] = []
        self.scripts: list[Script] = []
        self.began_at = scheduler.now
        self.branch_step: int | None = None

    @property
    def directory(self) -> RunDirectory:
        return RunDirectory(self.path, create=False)

    @property
    def running(self) -> list[Program]:
        return [program for program in (*self.syncers, *self.scripts) if program.process.is_alive]

    def recipe_that_counts(self) -> Recipe:
        """Return the recipe that the user has stated, or else that of the first script to connect and then train."""
        if self.scenario.states_batch:
            return self.scenario.recipe
        trained = [script for script in self.scripts if script.attempt.steps]
        return min(trained, key=lambda script: script.connected_at).attempt.recipe

    def start(self) -> None:
        self.start_syncer()
        for machine in self.scenario.machines:
            self.join(machine)

    def start_syncer(self, **flags: object) -> None:
        scenario = self.scenario
        options = {
            "recipe_batch_size": scenario.states_batch and scenario.recipe.step_size,
            "total_steps": scenario.states_length and scenario.recipe.max_steps,
            "num_fragments": scenario.num_fragments,
            **flags,
        }
        given = {name: value for name, value in options.items() if value}
        main = partial(hf_diloco, "syncer", listen=_ADDRESS, run_dir=self.path, no_tls=True, **given)
        self.syncers.append(Program("syncer", main))

    def join(
        self, machine: Machine, recipe: Recipe | None = None, epochs: int | None = None, **settings: str
    ) -> Script:
        """Start the script on a machine, with that machine's usual arguments or with those of `recipe`."""
        learner_id = self.scenario.machines.index(machine)
        epochs = epochs or (machine.recipe.num_epochs if self.scenario.states_length else None)
        attempt = Attempt(machine, recipe or machine.recipe, self.outputs / f"machine-{learner_id}", self.steps)
        variables = as_variables(syncer=_ADDRESS, learner_id=learner_id, epochs=epochs, **settings)
        self.scripts.append(Script(attempt, variables))
        return self.scripts[-1]

    def wait_until(self, condition: Callable[[], object]) -> bool:
        """Return True once the condition holds, or False if no script has taken a step for too long."""
        patience_seconds = 60 + 40 * self.scenario.step_seconds
        num_seen, seen_at = 0, scheduler.now
        while not condition() and scheduler.now < seen_at + patience_seconds:
            scheduler.sleep(self.scenario.step_seconds * scheduler.rng.random())
            num_steps = len(self.steps) + sum(script.attempt.num_idle_steps for script in self.scripts)
            if num_steps > num_seen:
                num_seen, seen_at = num_steps, scheduler.now
        return bool(condition())
