"""Base class with the logic shared by all ranks of a learner."""

import json
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor
from torch.optim import Optimizer

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.fragments import Additions, Fragment, FragmentLayout, added_names
from hf_diloco.core.memory import new_buffer
from hf_diloco.core.packing import unpack_tensors
from hf_diloco.data.tokens import Count
from hf_diloco.errors import LearnerRefusedError
from hf_diloco.learner.auxiliary.loading import load_auxiliary
from hf_diloco.learner.auxiliary.sender import AuxiliarySender
from hf_diloco.learner.auxiliary.watcher import AuxiliaryWatcher
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.model.snapshots import Snapshot
from hf_diloco.learner.model.stash import Stash
from hf_diloco.learner.model.zero import check_masters
from hf_diloco.learner.optimizer.joint import members_of
from hf_diloco.learner.optimizer.state import OptimizerState
from hf_diloco.learner.optimizer.step_scaling import StepScaling
from hf_diloco.learner.ranks.agreement import Control, Plan, Ranks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.data_records import DataPlan
from hf_diloco.protocol.learner.operations import Operation, OperationKind
from hf_diloco.protocol.learner.position import Position
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.pace import Clock
from hf_diloco.protocol.schedule import Schedule
from hf_diloco.storage.migrations.frozen_digests import digest_for_check

logger = logging.getLogger(__name__)


Evaluator = Callable[[], tuple[float, float] | None]  # returns the loss and the score of the model, if it can


def never() -> bool:
    """Return False. This is the default ``interrupted`` callback."""
    return False


class Rank:
    """One process of a learner. ``Leader`` and ``Follower`` call the methods of this class, which never calls theirs.

    All ranks must call the same methods in the same order, from the training thread.
    """

    def __init__(
        self, parameters: ModelParameters, plugin: DiLoCoPlugin, ranks: Ranks, optimizer: Optimizer | None
    ) -> None:
        assert plugin.learner_id is not None
        self.learner_id = plugin.learner_id
        self.clock = Clock()
        self.flush_count: Callable[[], Count] = Count  # returns the steps not yet passed to `step`
        # This is called while joining. It returns whether it has loaded a model, together with its optimizer.
        self.load_own_checkpoint: Callable[[], bool] = never
        self.has_failed = False  # all ranks know that the exchange with the syncer has ended with an error
        self._parameters = parameters
        self._plugin = plugin
        self._ranks = ranks
        self._auxiliary_digest = parameters.auxiliary_digest()
        check_masters(parameters.trainable.values(), optimizer)
        self._optimizer = optimizer
        optimizers = members_of(optimizer)
        self.optimizer_state = OptimizerState(
            self.learner_id, optimizers, parameters.stored, ranks, parameters.gathering
        )
        self.max_gradient_norm = math.inf  # The script clips its gradients to this norm.
        scaling = self._scaling = StepScaling(optimizer)
        self.position = Position(self.clock, lambda: scaling.schedule)
        self.script_rate = self._scaling.script_rate
        self._state: LearnerState | None = None  # only on rank 0
        self._fragments: Sequence[Fragment] = ()
        self._additions: Additions = ()
        self._welcome: ms.Welcome | None = None
        self._auxiliary_watcher: AuxiliaryWatcher | None = None  # after joining
        self._save_checked_at = 0  # a step of the recipe
        self._interrupted: Callable[[], bool] = never
        self._was_interrupted = False
        self._evaluates = False
        self._holds_published = False  # within `published`
        self._has_caught_up = False  # since the last boundary
        self.checksums: dict[str, int] = {}  # of the weights that `put_back` accepts

    @property
    def global_step(self) -> int:
        """The run's global step, identical across ranks."""
        return self.clock.global_step

    @property
    def total_steps(self) -> int:
        """The total number of steps in the run. Before joining, this is the number that the script requested."""
        return self.clock.total_steps

    @property
    def has_explicit_steps(self) -> bool:
        """Whether the user has set the length of the run in steps."""
        return self._welcome is not None and self._welcome.has_explicit_steps

    @property
    def schedule(self) -> Schedule:
        """The run's schedule as of the current step, identical across ranks."""
        return self._scaling.schedule

    @property
    def data_plan(self) -> DataPlan | None:
        """The syncer's data distribution plan. None before joining, or if data distribution is disabled."""
        return self._welcome.data if self._welcome else None

    @property
    def must_send_files(self) -> bool:
        """Whether the run exports the tokenizer of this stage, instead of the one that it began with."""
        return self._welcome is not None and self._welcome.wants_files

    @property
    def unfrozen_names(self) -> tuple[str, ...]:
        """The parameters that the scripts had unfrozen when this learner joined."""
        return self._welcome.unfrozen_names if self._welcome else ()

    @property
    def run_key(self) -> str:
        """An identifier of the run and its length, or an empty string if it is unknown."""
        return self._welcome.run_key if self._welcome else ""

    @property
    def ancestry(self) -> Ancestry:
        """The id and the forks of the run. Available after joining."""
        return self._welcome.ancestry if self._welcome else Ancestry()

    @property
    def interrupted(self) -> bool:
        """Whether a stop was requested. In a multi-process learner, this covers all ranks as of the previous step."""
        return self._was_interrupted or (self._ranks.size == 1 and (self._interrupted() or self.is_suspended))

    @property
    def is_suspended(self) -> bool:
        """Whether ``hf-diloco stop`` is stopping the run. Only rank 0 knows this."""
        return self._state is not None and self._state.suspended_until is not None

    @property
    def is_checkpoint_ahead(self) -> bool:
        """Whether the learner's last checkpoint held steps that the run lacked. Only rank 0 knows this."""
        return self._state is not None and self._state.is_checkpoint_ahead

    @property
    def uploads(self) -> bool:
        """Whether the syncer chose this learner to push the final model to the Hub. Only rank 0 knows this."""
        return self._state is not None and self._state.uploads

    def work_record(self) -> str:
        """Return the text with which a checkpoint that is saved now describes its steps. Only rank 0 has one."""
        return ""

    def evaluates(self) -> bool:
        """Return whether the syncer has requested an evaluation of the global model since the last call."""
        was_set = self._evaluates
        self._evaluates = False
        return was_set

    @contextmanager
    def published(self, trained: dict[str, int] | None = None) -> Iterator[None]:
        """Temporarily load the most recently received global parameters into the model.

        Args:
            trained: The checksums of the weights after the last step. A script may have swapped in other weights since
                then, such as their moving average. If it puts the trained ones back inside the block, they stay.
        """
        toggle = {name: getattr(self._optimizer, name, lambda: None) for name in ("eval", "train")}
        toggle["eval"]()  # schedule-free optimizers train and evaluate at different points
        with Stash() as stash:
            copies = [(copy, stash.put(copy)) for copy in self._parameters.copies()]
            local = [self._set_aside(fragment, stash) for fragment in self._fragments]
            self._write(self._value, self._parameters.write_)
            self._holds_published = True
            try:
                yield
            finally:
                self._holds_published = False
                if trained is None or self._ranks.any(self._parameters.checksums() != trained):
                    self._write(lambda index: local[index](), self._parameters.write_)
                for copy, load in copies:
                    copy.copy_(load())
                toggle["train"]()

    def _value(self, fragment_index: int) -> Tensor:
        """Return a fragment's global parameters on rank 0, or an empty receive buffer on other ranks."""
        if self._state is None:
            return new_buffer(self._fragments[fragment_index].num_parameters)
        anchor: Tensor = self._state.fragments[fragment_index].anchor
        return anchor

    def _set_aside(self, fragment: Fragment, stash: Stash) -> Callable[[], Tensor]:
        """Back up the local values of a fragment on rank 0, and return a function that loads the backup."""
        snapshot = self._parameters.read(fragment)
        # On non-zero ranks, the function returns an empty receive buffer.
        load = partial(self._value, fragment.index) if self._ranks.rank else stash.put(snapshot.result())
        self._ranks.barrier()  # one fragment at a time on every rank
        return load

    def _write(self, values: Callable[[int], Tensor], write: Callable[[Fragment, Tensor], None]) -> None:
        """Scatter ``values`` from rank 0 and write them into the model, one fragment at a time."""
        for index, fragment in enumerate(self._fragments):
            write(fragment, self._ranks.share_fragment(index, values(index)))

    def restore(self) -> None:
        """Write the most recently received global parameters into the model."""
        self._write(self._value, self._parameters.reset_)
        self.checksums = self._parameters.checksums()

    def _end_drain(self, *, may_depart: bool = False, loads_global: bool = False) -> bool:
        """Carry out the decisions of rank 0 after the last merges of a preemption, and return ``may_depart``."""
        may_depart, loads_global = self._ranks.start_vote([may_depart, loads_global])()
        if loads_global:
            self._write(self._value, self._parameters.write_)
        return may_depart

    def load_downloaded(self, download: Callable[[int | None], Tensor | None] | None) -> bool:
        """Replace the model with one that rank 0 downloads, and return True. If a part is missing, change nothing.

        ``download`` is None on the other ranks. It returns a fragment's bytes, or for None those of the other state.
        """
        with Stash() as stash:
            parts = {}
            for index in (*range(len(self._fragments)), None):
                part = download(index) if download else None
                if self._ranks.any(download is not None and part is None):
                    return False
                if part is not None:
                    parts[index] = stash.put(part)
            values = (lambda index: parts[index]().view(torch.float32)) if parts else self._value
            self._write(values, self._parameters.reset_)
            load_auxiliary(unpack_tensors(parts[None]()) if parts else {}, self._parameters, self._ranks)
        return True

    def put_back(self) -> list[str]:
        """Revert any weight changes made since :meth:`restore`, and return the names of the changed local tensors."""
        changed = [name for name, value in self._parameters.checksums().items() if value != self.checksums[name]]
        if self._ranks.any(bool(changed)):
            self.restore()
        return changed

    def wait_for_leader(self) -> None:
        """Wait for rank 0 here, instead of in the script's next collective operation."""
        self._ranks.share(b"")

    def close(self) -> None:
        """Disconnect without notifying the syncer, which treats this as a lost connection. Safe to call repeatedly."""
        self._scaling.end()
        self._ranks.close()

    def _begin_auxiliary(self, values: dict[str, Tensor], sender: AuxiliarySender | None = None) -> Tensor | None:
        """Load the run's auxiliary state, begin to watch it, and return the optimizer's summary if there is one."""
        if self.load_own_checkpoint():
            self.restore()
        summary = load_auxiliary(values, self._parameters, self._ranks)
        self.optimizer_state.compare_ranks()
        source = self.optimizer_state if self.optimizer_state.num_bytes else None
        self._auxiliary_watcher = AuxiliaryWatcher(self._parameters, self._ranks, source, sender)
        return summary

    # ------------------------------------------------------------------------------------------------ step boundaries

    def _watch_auxiliary(self) -> None:
        """Follow the optimizer, the buffers and the frozen parameters after an inner step."""
        self.optimizer_state.step(self.schedule, self.max_gradient_norm)
        if self._auxiliary_watcher is not None and self._welcome is not None:
            self._auxiliary_watcher.step(self._welcome.sync_every)

    def _read_last_auxiliary(self) -> None:
        """Read the auxiliary state that training has changed, before finishing or leaving."""
        if self._auxiliary_watcher is not None:
            self._auxiliary_watcher.end()

    def _agree(self, plan: Plan) -> Plan:
        """Submit this rank's plan for a step boundary, and return the plan that all ranks execute now."""
        plan.interrupted = self._interrupted() or self.is_suspended
        if self._parameters.repeats_batch:
            plan.tokens = 0
        agreed = self._ranks.agree(plan)
        self.has_failed = self.has_failed or agreed.control is Control.FAILED
        if self._ranks.size > 1:
            self._was_interrupted = self._was_interrupted or agreed.interrupted
        return agreed

    def _follow_schedule(self, agreed: Plan) -> None:
        if agreed.schedule is not None:
            if self._has_caught_up and self._ranks.size > 1:  # this plan is from before the pause
                agreed.schedule = agreed.schedule._replace(progress=self.schedule.progress)
            self._adopt(agreed.schedule)
        self._has_caught_up = False

    def _share_schedule(self, schedule: Schedule | None) -> bool:
        """Adopt the schedule of rank 0 between two boundaries, and return whether there was one."""
        values = json.loads(self._ranks.share(json.dumps(schedule).encode()))
        if values is not None:
            self._adopt(Schedule(*values))
            self._has_caught_up = True
        return values is not None

    def _adopt(self, schedule: Schedule) -> None:
        self._scaling.schedule = schedule
        self.clock.follow(schedule)

    def _flush_plan(self) -> Plan:
        count = self.flush_count()
        return Plan(steps=0 if self._ranks.rank else count.steps, tokens=count.tokens)

    def take_save_wanted(self) -> bool:
        """Return whether the recipe's step has reached a multiple of ``save_every`` since the last call."""
        every = self._welcome.save_every if self._welcome else None
        if every is None:
            return False
        step = self.position.run_step  # identical on all ranks, so they save at the same step
        before = self._save_checked_at or max(step - 1, 0)
        self._save_checked_at = step
        return step // every > before // every

    def _execute(self, operation: Operation) -> Snapshot | None:
        """Execute an operation on the model. If it returns a snapshot, only rank 0 can read the snapshot."""
        if operation.kind is OperationKind.START_OVER:
            self.restore()
            self.optimizer_state.reset(load_auxiliary(operation.auxiliary, self._parameters, self._ranks))
            self.clock.advance_to(operation.outer_step)
        elif operation.kind is OperationKind.EVALUATE:
            self._evaluates = True
        elif operation.kind is OperationKind.ADVANCE_CLOCK:
            self.clock.advance_to(operation.outer_step)
        elif operation.kind is OperationKind.CUT:
            return self._parameters.read(self._fragments[operation.fragment_index])
        else:
            return self._apply(operation)
        return None

    def _take_welcome(self, welcome: ms.Welcome) -> None:
        if self._welcome is None:
            if welcome.digest_to_check:
                self._check_digest(welcome.digest_to_check)
            find_unfrozen = partial(self._parameters.find_unfrozen, members_of(self._optimizer))
            self._scaling.begin(welcome.weight_decay_factor, find_unfrozen)
        self._welcome = welcome
        self.position.begin(self._welcome)
        self._split(welcome.num_fragments)

    def _extend_layout(self, additions: Additions | None = None) -> dict[str, Tensor]:
        """Adopt the additions that rank 0 passes. On that rank, return the values that they had while frozen."""
        self._additions = tuple(map(tuple, json.loads(self._ranks.share(json.dumps(additions).encode()))))
        first_values = self._parameters.add(sorted(added_names(self._additions)))
        if self._fragments:
            self._split(len(self._fragments))
        return first_values

    def _split(self, num_fragments: int) -> None:
        layout = FragmentLayout.build(self._parameters.shapes, num_fragments, additions=self._additions)
        self._fragments = layout.fragments
        self._ranks.expect(
            [fragment.num_parameters for fragment in self._fragments],
            [self._parameters.held_spans(fragment) for fragment in self._fragments],
        )

    def _check_digest(self, expected: str) -> None:
        digest = digest_for_check(self._parameters.frozen_values())
        if self._ranks.any(self._ranks.rank == 0 and digest != expected):
            raise LearnerRefusedError(
                f"The frozen parameters or persistent buffers of learner {self.learner_id} differ from those that the "
                f"run was started with (digest {expected[:12]}). Load the same base model and revision."
            )

    def _apply(self, operation: Operation) -> Snapshot | None:
        """Apply a global update to the model, and return a snapshot if it should match the syncer's copy exactly."""
        fragment = self._fragments[operation.fragment_index]
        welcome = self._welcome
        assert operation.payload is not None
        assert welcome is not None
        if operation.kind is OperationKind.ADD:
            self._parameters.add_(fragment, operation.payload)
        elif operation.kind is OperationKind.MIX:
            self._parameters.write_(fragment, operation.payload, welcome.local_mix)
        else:
            self._parameters.write_(fragment, operation.payload)
        operation.payload = None  # free it before the next operation of this boundary allocates
        self.clock.advance_to(operation.outer_step)
        logger.debug(
            "[learner %d · step %d] rank %d applied fragment %d of outer step %d",
            self.learner_id,
            self.global_step,
            self._ranks.rank,
            operation.fragment_index,
            operation.outer_step,
        )
        exact = welcome.on_arrival == "overwrite" and welcome.wire_format == "fp32" and not welcome.local_mix
        return self._parameters.read(fragment) if exact else None
