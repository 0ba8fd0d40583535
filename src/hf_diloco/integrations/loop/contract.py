"""Compares what an attached loop does with the plan of its run, and stops the loop at the first contradiction.

``docs/accelerate.md`` states the contract. A new shape of loop that the run cannot follow gets a rule here.

Without a scheduler, a script that ends too soon is treated as a learner that stopped early. A script may restore its
scheduler's state itself, if it steps the scheduler after each optimizer step and the schedule covers the whole run.
"""

import math
from typing import NoReturn

from hf_diloco.integrations.loop.length import Length, steps_per_epoch
from hf_diloco.integrations.loop.schedule import LoopSchedule
from hf_diloco.integrations.loop.session import LoopSession
from hf_diloco.integrations.shared.setup.refusals import reject, say
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

SET_LENGTH = (
    "Pass --epochs or --total-steps to `hf-diloco launch`, or num_epochs or total_steps to DiLoCoPlugin. With separate "
    "commands, pass --epochs to each `hf-diloco join`, or --total-steps to `hf-diloco syncer`."
)
MAX_LOCAL_STEPS = 2  # that a loop may take before it joins the run


class Contract:
    """The plan of a run, and the rules that a loop must keep. A broken rule ends the process with exit code 78.

    Args:
        session: The learner, which has just joined the run.
        schedule: The loop's schedulers, which have not followed the run yet.
        scheduled: The length that the schedulers are built for.
        loaded: The state of the checkpoint that the script resumes from, if any.

    Attributes:
        planned_updates: The length of the run, in optimizer steps of a single learner.
        planned_passes: The number of passes over the dataloader that these steps take, or 0 for a stream.
        is_inferred: Whether the length of the run was taken from the scheduler.
        starts_with_run: Whether the script's first pass is the first epoch of a run by epochs.
        may_end_after: The script's epochs if its scheduler counts batches, or None if that reading is ruled out.
        has_loaded: Whether the script has loaded a checkpoint after training, so that it may not train again.
        is_broken: Whether the loop was stopped because of a rule.
    """

    def __init__(
        self, session: LoopSession, schedule: LoopSchedule, scheduled: Length, loaded: dict[str, int] | None
    ) -> None:
        setup, member = session.setup, session.member
        self._session = session
        self._schedule = schedule
        self._scheduled = scheduled
        self._per_epoch = steps_per_epoch(setup.accelerator, setup.dataloader) or math.inf
        self.planned_updates = session.budget.num_steps
        self.planned_passes = math.ceil(self.planned_updates / self._per_epoch)
        matches_scheduler = setup.length.is_inferred and self.planned_updates == setup.length.total_steps
        self.is_inferred = matches_scheduler and not member.learner.has_explicit_steps
        has_run_begun = member.learner.global_step > 0 or (session.data is not None and session.data.epoch > 0)
        self.starts_with_run = member.position.is_by_epochs and loaded is None and not has_run_begun
        self.may_end_after = (
            setup.length.epochs_by_batches if self.is_inferred and member.position.is_by_epochs else None
        )
        # A learner that rejoins takes the run's position, whatever it has restored. So does a run by steps.
        is_first = member.learner.global_step == (loaded or {}).get("global_step", 0)
        sets_position = is_first and (loaded is None or (member.position.is_by_epochs and "seed" not in loaded))
        self._restored_step = schedule.restored_step if sets_position else 0
        self._first_step = member.position.schedule_step
        self._num_groups = len(setup.optimizer.param_groups)
        self._num_passes = 0  # that trained
        self._last_pass = 0
        self.has_loaded = self.is_broken = False

    def passes_with(self, pass_number: int) -> int:
        """Return the number of passes that have trained, if the one with this number does so too."""
        return self._num_passes + (pass_number != self._last_pass)

    def check_step(self, pass_number: int, *, has_switched_loaders: bool) -> None:
        """Check an optimizer step before it is taken."""
        self._num_passes = self.passes_with(pass_number)
        self._last_pass = pass_number
        if self.has_loaded:
            self._reject(
                "the loop trains after accelerator.load_state replaced the global parameters. Load a checkpoint "
                "before the first loop over the training dataloader or after the last. To go back in a run, resume it "
                "from an earlier step."
            )
        if has_switched_loaders and self._session.member.position.is_by_epochs:
            self._reject(
                "the loop trains on a second dataloader after the first, so its epochs cannot be divided among the "
                "learners. Prepare one dataloader before the loop, for example of a ConcatDataset, or start a new run "
                "with --total-steps, in which each learner reads the other dataloaders in full. Shuffle those."
            )
        if self._session.is_open:
            self._check_parameters()

    def check_unshuffled_loader(self) -> None:
        """Check an update of a loop that also trains on a dataloader with a fixed order. Call this on all ranks."""
        session = self._session
        if session.data is not None and session.member.has_peers() and not session.has_own_data:
            self._reject(
                "the loop also trains on a second dataloader, which is not shuffled, so all learners would read the "
                "same batches from it. Create it with shuffle=True. If its examples belong to those of the first, or "
                "if it reads a stream, prepare one dataloader for both, for example of a StackDataset or of "
                "interleave_datasets. If it serves only to evaluate, fetch its batches inside torch.no_grad()."
            )

    def check_schedule(self) -> None:
        """Check the schedulers after the loop's first two updates, which show how they are stepped."""
        schedule, num_by_hand = self._schedule, self._session.observed.num_by_hand
        if self.is_inferred and (num_by_hand > 1 or not schedule.per_step):
            problem = "accumulates gradients by hand" if schedule.per_step else "does not step it with the optimizer"
            self._reject(
                f"the run's length was taken from the scheduler, but that is ambiguous, because the script {problem}. "
                f"Start a new run with an explicit length. {SET_LENGTH}"
            )
        if schedule.num_updates < 2 or not schedule.per_step:
            return
        slack = max(LENGTH_TOLERANCE * self.planned_updates, self.planned_passes * (num_by_hand - 1))
        if self._in_run_steps(self._restored_step - MAX_LOCAL_STEPS) - self._first_step > slack:
            self._reject(
                f"the scheduler was restored to step {self._restored_step}, but the run starts earlier, so the "
                "learning rate would jump. Start a new run, and either resume with accelerator.load_state and "
                "accumulate with accelerator.accumulate, or load only the weights and schedule the remaining steps."
            )
        steps = self._in_run_steps(self._scheduled.total_steps or 0)
        if steps and abs(steps - self.planned_updates) > slack and self._session.setup.accelerator.is_main_process:
            say(
                f"the scheduler is built for {steps} steps, but the run takes {self.planned_updates} steps of a "
                "single learner. Check that the script and the run have the same length."
            )

    def is_shorter_than_run(self, num_updates: int) -> bool:
        """Return whether a script that ends now has completed a schedule that is too short for the run."""
        if not (self._scheduled.total_steps and self._schedule.per_step):
            return False
        steps = self._in_run_steps(self._scheduled.total_steps)
        if self._session.member.position.is_by_epochs:
            return self._num_passes == math.ceil(steps / self._per_epoch) < self.planned_passes
        return num_updates == steps < self.planned_updates

    def check_end(self, num_updates: int) -> None:
        """Check the number of passes and steps of a script that has ended without an error."""
        member = self._session.member
        if self.is_shorter_than_run(num_updates) and not (member.holds_global or member.stop_requested):
            steps = self._in_run_steps(self._scheduled.total_steps or 0)
            self._reject(
                f"the script ended with its schedule of {steps} steps, but the run takes {self.planned_updates}, so "
                f"its model is not the run's. Start a new run with the length of the script. {SET_LENGTH}"
            )
        # A loop that counts its steps makes more passes with several learners, but ends at the planned step.
        has_more_epochs = self._num_passes > self.planned_passes and num_updates != self.planned_updates
        if has_more_epochs and self.is_inferred and self.starts_with_run and self._schedule.is_periodic:
            self._reject(
                f"the run ended after {self.planned_passes} epochs, as T_max implies, but the script made "
                f"{self._num_passes} passes. To train the others, launch it again with --epochs {self._num_passes}."
            )

    def reject_next(self) -> NoReturn:
        """Stop a script that has failed with ``StopIteration``. A restart would fail in the same way."""
        has_ended = self._session.member.holds_global
        self._reject(
            "the script calls next() on a dataloader whose pass has ended. A learner's pass can be shorter than "
            "len(dataloader) was before it. Iterate with `for batch in dataloader`, or catch StopIteration."
            + (" The run has finished, and its model is in RUN_DIR/model." if has_ended else "")
        )

    def _reject(self, reason: str) -> NoReturn:
        self.is_broken = True
        reject(reason)

    def _in_run_steps(self, scheduler_steps: int) -> int:
        """Convert scheduler steps to the steps of the run, in which each batch accumulated by hand counts."""
        session = self._session
        return scheduler_steps * (session.observed.num_by_hand if session.member.position.is_by_epochs else 1)

    def _check_parameters(self) -> None:
        setup = self._session.setup
        groups = setup.optimizer.param_groups
        added = {id(one) for group in groups[self._num_groups :] for one in group["params"] if one.requires_grad}
        self._num_groups = len(groups)
        if added and added - set(map(id, setup.model.parameters())):
            self._reject(
                "the optimizer gained parameters that are not in the run's model. Give them to the optimizer "
                "before the loop with a learning rate of 0, or use a separate run for each stage."
            )
