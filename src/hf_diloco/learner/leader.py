"""Learner logic for rank 0, which communicates with the syncer between training steps."""

import json
import logging
import math
import os
import socket
import time
import uuid
import warnings
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import hf_diloco
from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.device_copies import Download
from hf_diloco.core.fragments import Fragment
from hf_diloco.data.leases.cursor import DataCursor
from hf_diloco.data.leases.declaration import SAME_DATA
from hf_diloco.errors import DiLoCoWarning, SyncerUnreachableError, UndeliveredWorkError, UnsupportedError
from hf_diloco.learner.auxiliary.loading import request_for
from hf_diloco.learner.auxiliary.sender import AuxiliarySender
from hf_diloco.learner.base_offer import has_offer
from hf_diloco.learner.data.client import DataClient
from hf_diloco.learner.description import JoiningScript, frozen_of, has_own_data, is_declared, traits_of, weights_origin
from hf_diloco.learner.exchange import Exchange
from hf_diloco.learner.joining import JoinTimeout, WaitLog, announce_join, check_healed, rpc_link, send_files, supply
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.model.snapshots import Snapshot
from hf_diloco.learner.optimizer.damped_rate import obstacle_of
from hf_diloco.learner.optimizer.mean_rate import MeanRate
from hf_diloco.learner.optimizer.overwrite_check import LEAST_SYNC_EVERY, OverwriteCheck
from hf_diloco.learner.optimizer.step_scaling import largest_rate
from hf_diloco.learner.origin import Origin
from hf_diloco.learner.possible_end import MergeWait
from hf_diloco.learner.rank import Evaluator, Rank, never
from hf_diloco.learner.ranks.agreement import Control, OneRank, Plan, Ranks
from hf_diloco.learner.reporting_link import ReportingLink
from hf_diloco.learner.result_record import saving_run
from hf_diloco.learner.uncompiled import uncompiled
from hf_diloco.learner.work_record import WorkRecord
from hf_diloco.links.base import LearnerLink
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.counters import StepRate
from hf_diloco.protocol.learner.life_cycle import OVER, Leaving, Stage
from hf_diloco.protocol.learner.operations import Operation, OperationKind
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.message_json import to_wire
from hf_diloco.storage.base_model.digests import sample_digest
from hf_diloco.storage.base_model.files import base_names
from hf_diloco.storage.migrations.file_keys import file_lists, with_key_version

logger = logging.getLogger(__name__)

_ASK_EVERY_SECONDS = 1.0


class Leader(Rank):
    """Learner implementation for rank 0, which exchanges fragments with the syncer while the model trains.

    All methods run in the training thread, and slow work is offloaded to :class:`~hf_diloco.learner.exchange.Exchange`.
    If the connection is lost, training continues and the unmerged progress is kept. Only ``join``, ``wait_for_data``,
    ``merge_epochs``, ``finish``, ``drain``, ``leave`` and the last ``step`` of a run by tokens block on the network.

    Args:
        parameters: The parameters of the model being trained.
        plugin: The learner's settings, including its ID and the address of the syncer.
        script: What the training script brings to the run.
        link: A custom connection, used in tests. Defaults to a network connection to ``plugin.syncer``.
        ranks: The object used to communicate with the other ranks of a multi-process learner.
        fields: The fields of ``script``, as an alternative to passing the record.
    """

    def __init__(
        self,
        parameters: ModelParameters,
        plugin: DiLoCoPlugin,
        script: JoiningScript | None = None,
        *,
        link: LearnerLink | None = None,
        ranks: Ranks | None = None,
        **fields: Any,
    ) -> None:
        # The record is not kept, because the learner must not prevent the collection of the script's objects.
        script = script or JoiningScript(**fields)
        super().__init__(parameters, plugin, ranks or OneRank(), script.optimizer)
        assert self._ranks.rank == 0
        self.clock.total_steps = script.total_steps or 0
        self._files = script.files
        self._resumed_at = script.resumed_at
        self._source = script.source
        data = script.source.spec if script.source else None
        self._incarnation = uuid.uuid4().hex[:12]
        self._saved = WorkRecord.parse(script.work_record)
        hello = ms.Hello(
            incarnation=self._incarnation,
            host=f"{socket.gethostname()}, pid {os.getpid()}",
            shapes=tuple(parameters.shapes.items()),
            adapters=parameters.adapters,
            constants_digest=self._auxiliary_digest,
            digest_alias=self._parameters.digest_alias,
            frozen=frozen_of(parameters),
            traits=traits_of(parameters, script),
            total_steps=script.total_steps,
            steps_from_epochs=script.steps_from_epochs,
            follows_length=script.follows_length,
            num_shards=script.num_shards,
            library_version=hf_diloco.__version__,
            global_step=0,
            held=(),
            apply_lag_steps=self._ranks.lag_steps,
            data=data,
            why_undivided=script.why_undivided,
            has_own_data=has_own_data(script),
            declares_same_data=is_declared(SAME_DATA),
            bookmark=script.source.bookmark if script.source else "",
            resumed_at=script.resumed_at,
            recipe_position=script.recipe_position,
            run_key=script.resumed_from,
            weights_digest=sample_digest(parameters.trainable, parameters.shared_digests()),
            weights_origin=weights_origin(parameters, script),
            saved_by_run=saving_run(base_names(parameters.model)),
            has_base_files=has_offer(parameters.model),
            saved_work=self._saved.offer(parameters, data) if self._saved else None,
            training=script.training,
            step=script.step,
            damping_obstacle=obstacle_of(script.optimizer, parameters.trainable.values()),
        )
        link = self._link = link or rpc_link(plugin, self._incarnation)
        self.reports = ReportingLink(link)
        self._exchange = Exchange(self.learner_id, self.reports, hello, self.clock, accelerator=parameters.accelerator)
        self._state: LearnerState = self._exchange.state
        self._departure = self._exchange.departure
        self.optimizer_state.step_examples = hello.step.num_examples
        has_summary = self.optimizer_state.num_bytes > 0
        self._state.fetch.begin(request_for(parameters, script.resumed_from, wants_summary=has_summary))
        self._auxiliary_sender = AuxiliarySender(self.learner_id, self._exchange, parameters, has_summary=has_summary)
        self._exchange.file_lists = partial(file_lists, script.source) if script.source else None
        self._overwrite_check = OverwriteCheck(parameters.trainable)
        self._scaling.before_step = self._overwrite_check.before_step
        self._mean_rate = MeanRate(parameters.stored.values(), script.optimizer)
        self._origin = Origin()
        self._final_wait = WaitLog(self.learner_id)

    def join(self, *, interrupted: Callable[[], bool] = never) -> bool:
        """Receive the global parameters (or upload the initial parameters) and wait for the run to start.

        Args:
            interrupted: A callback that returns True if this process must stop. Polled while waiting and at each step.

        Returns:
            True if the learner joined the run, or False if it was interrupted.

        Raises:
            SyncerUnreachableError: The syncer did not respond within ``join_timeout_seconds``.
            AuthenticationError: The auth token is invalid.
            LearnerRefusedError: The syncer rejected this learner.
        """
        logger.info("[learner %d] connecting to the syncer at %s", self.learner_id, self._plugin.syncer)
        self._interrupted = interrupted
        exchange = self._exchange
        plugin = self._plugin
        timeout = JoinTimeout(
            self.learner_id, exchange, plugin.syncer, plugin.join_timeout_seconds, plugin.lost_timeout_seconds
        )
        exchange.open()
        if self._until(partial(self._joining, timeout)) is Control.ABORT:
            return False
        if names := sorted(self._state.fetch.differing):
            logger.warning(
                "[learner %d] %d frozen parameters or buffers differ from the first learner's and take its values (the "
                "first: %r). This is expected if they are initialized at random.",
                self.learner_id,
                len(names),
                names[0],
            )
        summary = self._begin_auxiliary(self._state.fetch.take_values(), self._auxiliary_sender)
        begins_midway = bool(self._state.started_at)
        self._ranks.share(json.dumps(begins_midway).encode())
        if begins_midway:
            self.optimizer_state.begin_midway(summary, self.global_step)
        continued = self._state.continued
        if continued is None:
            check_healed(exchange, self._parameters)
        else:
            num_steps = self._state.unmerged_steps()
            logger.warning("[learner %d] brings %d unmerged steps from its checkpoint", self.learner_id, num_steps)
        if self._source is not None and self.data_plan is not None:
            files = self.data_plan.spec.shards
            source = self._source if files is None else with_key_version(self._source, files.version)
            cursor = DataCursor(self.learner_id, source.spec, self.data_plan)
            if continued is not None and self._saved is not None and self._saved.data is not None:
                cursor.restore(self._saved.data, continued.trained.steps)
            exchange.distribute(cursor)
        exchange.begin()
        announce_join(self._plugin, self._link, self._ranks.size, self.optimizer_state.origin)
        return True

    def _joining(self, timeout: JoinTimeout) -> Control:
        self._exchange.check()
        self._show_notices()
        if self.interrupted:
            return Control.ABORT
        if self._state.has_begun and self._ranks.is_idle:
            return Control.DONE
        timeout.check()
        return Control.CONTINUE

    def _supply(self) -> None:
        first_step = min(self._resumed_at, self.total_steps)
        supply(
            self.learner_id,
            self._exchange,
            self._parameters,
            self._files,
            first_step,
            self._origin,
            self._ranks,
            self._interrupted,
        )

    def step(self, tokens: int, *, loss: float | None = None, steps: int = 1) -> bool:
        """Record an inner step, then apply and send any fragments that are due. Call this after ``zero_grad()``.

        Args:
            tokens: The number of tokens processed in the steps being recorded.
            loss: The latest training loss, shown in the status output.
            steps: The number of steps to record. On accelerators, a step is recorded once its token count is ready.

        Returns:
            Whether training should continue. If False, the run is complete or was stopped, so call ``finish``.

        Raises:
            LearnerRefusedError: Another process has replaced this learner.
            UnsupportedError: The optimizer overwrites the merged updates.
        """
        began_at = time.monotonic()
        exchange = self._exchange
        state = self._state
        if seen := self._overwrite_check.after_step():
            exchange.do_later(partial(self._check_overwrite, seen))
        damping = self._scaling.damping
        rate = StepRate(
            learning_rate=self._scaling.learning_rate,
            offer=self.script_rate.offer,
            damping_factor=damping.applied_factor,
            damping_obstacle=damping.obstacle,
            mean_rate=self._mean_rate.read() * self._scaling.limit_factor,
        )
        exchange.step(loss, rate)
        if unfrozen := self._parameters.unfrozen_names:
            exchange.request_parameters(unfrozen)
        self._watch_auxiliary()
        state.has_new_optimizer = self.optimizer_state.is_new
        state.found_summary_inflated = self.optimizer_state.found_summary_inflated
        self._scaling.schedule = self.schedule.after(1)
        control = Control.STOP if exchange.is_over else Control.CONTINUE
        if state.fatal is not None:
            control = Control.FAILED
        operations = exchange.plan(self._ranks.num_free_slots, has_lag=self._ranks.size > 1)
        control = self._boundary(Plan(control, operations, steps=steps, tokens=tokens))
        if state.halts:
            self._until(self._replay_paused)
            control = Control.STOP if state.stage in OVER else control
        self._overwrite_check.after_merges()
        if control is Control.FAILED:
            exchange.check()
        self._show_notices()
        state.counters.paused_seconds += time.monotonic() - began_at
        return control is not Control.STOP and self.has_next_step()

    def has_next_step(self) -> bool:
        """Return whether the run has a step left. The learner only estimates the tokens, so the syncer decides."""
        if self.position.expects_end and not self._wait_for_end():
            return False
        return self.position.has_step_left

    @property
    def data(self) -> DataClient:
        """The client that requests training data from the syncer. Only available if data distribution is enabled."""
        assert self._exchange.data is not None
        return self._exchange.data

    def wait_for_data(self) -> bool:
        """Block until the syncer assigns more data (e.g. after another learner fails), applying updates meanwhile.

        Returns:
            True if data is available. False if all epochs are complete, this learner was interrupted, or the syncer was
            unreachable for ``lost_timeout_seconds``.
        """
        self._flush()
        if self._state.has_trained:
            self._exchange.send(self._state.report())
        return self._wait_for_work(
            self.data.poll, "the other learners to finish their data", "the syncer to lease data"
        )

    def merge_epochs(self, num_epochs: int) -> bool:
        """Wait until all learners' steps of these epochs are merged. Return whether the global model was loaded."""
        self._flush()
        wait = MergeWait(self._exchange, num_epochs)
        # A replay has applied the recorded merges at the last step.
        is_replay = self.data.cursor.plan.script is not None
        awaited = f"the merges of epoch {num_epochs}, which may be the script's last (--epochs avoids this wait)"
        is_over = self._wait_for_work(lambda: (is_replay or wait.is_over()) and self._ranks.is_idle, awaited, awaited)
        loads_global = is_over and wait.is_settled
        return self._end_drain(may_depart=loads_global and wait.has_all_merges, loads_global=loads_global)

    def _wait_for_end(self) -> bool:
        state = self._state
        asked_at = -math.inf

        def has_work() -> bool:
            nonlocal asked_at
            if not self.position.expects_end:
                return not state.halts
            if time.monotonic() >= asked_at + _ASK_EVERY_SECONDS:
                asked_at = time.monotonic()
                self._exchange.send(replace(state.report(), expects_end=True))
            return False

        self._flush()
        return self._wait_for_work(has_work, "the last updates of all learners", "the syncer to end the run")

    def _wait_for_work(self, has_work: Callable[[], bool], awaited: str, awaited_offline: str) -> bool:
        log = WaitLog(self.learner_id)

        def check() -> Control:
            self._exchange.check()
            self._show_notices()
            is_lost = self._state.seconds_without_syncer(time.monotonic()) > self._plugin.lost_timeout_seconds
            if self._exchange.is_over or self.interrupted or is_lost:
                return Control.ABORT
            log.waiting_for(awaited if self._state.link.is_up else awaited_offline)
            return Control.DONE if has_work() else Control.CONTINUE

        continues = self._until(check) is Control.DONE
        self._overwrite_check.after_merges()
        self._exchange.begin()  # the wait is not part of the next step's time
        return continues

    def work_record(self) -> str:
        parameters = None if self._holds_published else self._parameters
        return WorkRecord.create(*self._exchange.saved_work(), parameters).text()

    @property
    def has_peers(self) -> bool:
        """Whether the run has or expects more than one learner, or has merged an update from another learner."""
        expects_peers = self._welcome is not None and (self._welcome.expected_learners > 1 or self._welcome.has_peers)
        return expects_peers or self._state.counters.has_peers

    @property
    def versions(self) -> tuple[ms.Version | None, ...]:
        """The versions of the global fragments that this learner has applied."""
        return tuple(fragment.version for fragment in self._state.fragments)

    @property
    def last_merges(self) -> list[tuple[Fragment, int]]:
        """Each fragment, with the outer step of the version that this learner has applied."""
        steps = [version.outer_step if version else 0 for version in self.versions]
        return list(zip(self._fragments, steps, strict=True))

    @property
    def global_weights(self) -> ms.WeightsId:
        """Identifies the global model that this learner holds."""
        steps = [version.outer_step if version else 0 for version in self.versions]
        weights = ms.WeightsId.of_fragments(steps, [fragment.digest for fragment in self._state.fragments])
        # The journal has no copy that was rounded for a slow link, and no merge of another syncer shard.
        is_rounded = any(fragment.rounding for fragment in self._state.fragments)
        if not is_rounded and self._welcome is not None and self._welcome.syncer_shards == 1:
            weights = weights._replace(fragment_steps=tuple(steps))
        return weights._replace(incarnation=max(version.incarnation if version else 0 for version in self.versions))

    def update_files(self, files: Mapping[str, bytes]) -> None:
        """Upload updated config or tokenizer files. They are sent again after training in case the syncer restarted."""
        self._departure.files.update(files)
        send_files(self._exchange, files)

    def set_last_loss(self, loss: float | None) -> None:
        """Replace the training loss in the reports that follow the last step."""
        self._state.counters.loss = loss

    def report_alive(self) -> None:
        """Tell the syncer that the training thread does not hang. Unlike the other methods, any thread may call it."""
        self._exchange.send(ms.Alive())

    @uncompiled
    def record_observed_step(self, num_by_hand: int, counts_by_itself: bool, count_varies: bool) -> None:
        """Tell the syncer with the next report how the training loop takes its steps. See ``StepSpec``."""
        self._exchange.record_observed_step(num_by_hand, counts_by_itself, count_varies)

    def evaluates(self) -> bool:
        if evaluates := super().evaluates():
            self._exchange.send(ms.Alive(begins_evaluation=True))
            self.reports.send(ms.EvaluationBegins(weights=self.global_weights))
        return evaluates

    def is_best(self, score: float) -> bool:
        """Return whether ``score`` is the best (lowest) evaluation score of the run so far."""
        best = self._state.best_score
        return self._ranks.any(best is None or score < best)

    def report_evaluation(self, loss: float | None, score: float | None) -> None:
        """Report evaluation results for the global model. The values are None if there is no evaluation set."""
        self._exchange.send(
            ms.Evaluated(outer_step=self.global_step, loss=loss, score=score, weights=self.global_weights)
        )

    def report_examples(self, report: ms.TrainedExamples) -> bool:
        """Queue a report for the syncer. Return False without doing so if the connection is down."""
        if is_up := self._state.link.is_up:
            self._exchange.send(report)
        return is_up

    def _replay_paused(self) -> Control:
        """Check whether a replay of the event tape is still paused to process the events of the current step."""
        self._exchange.check()
        if self.interrupted:
            return Control.ABORT
        return Control.CONTINUE if self._state.halts else Control.DONE

    @uncompiled
    def metrics(self) -> dict[str, float]:
        """Return the learner's metrics; see :meth:`hf_diloco.learner.exchange.Exchange.metrics`."""
        # Until the first step, the rate is the script's. A script may take the header of a table from these keys.
        script_rate = largest_rate(self._optimizer) if hasattr(self._optimizer, "param_groups") else None
        return self._exchange.metrics(script_rate)

    def catch_up(self) -> bool:
        """Adopt the progress that the syncer has announced since the last step, and return whether there was any.

        This waits for the other ranks, but not for the syncer. Without it, the next step boundary adopts the progress.
        """
        if (schedule := self._exchange.plan_schedule(0)) is not None:
            schedule = schedule.with_step_left()  # `step` has already told the loop to continue
            self._exchange.record_schedule(schedule)
        return self._share_schedule(schedule)

    def _boundary(self, plan: Plan) -> Control:
        """Agree on a plan with the other ranks, execute it, and record the results in the state machine."""
        if self._welcome is not None:  # the welcome would replace it with the default
            plan.schedule = self._exchange.plan_schedule(plan.steps)
        agreed = self._agree(plan)
        additions = self._additions
        done = [(operation, self._perform(operation)) for operation in agreed.operations]
        self._exchange.complete_boundary(agreed.steps, agreed.tokens, done)
        if self._additions != additions:
            self._exchange.announce_layout(self._parameters.shapes, self._additions)
        self._follow_schedule(agreed)
        if agreed.schedule is not None:
            self._exchange.record_schedule(agreed.schedule)
        return agreed.control

    def _perform(self, operation: Operation) -> Snapshot | None:
        if operation.kind is OperationKind.EXTEND:
            first_values = self._extend_layout(self._state.additions)
            self._exchange.extend_anchors(self._fragments, first_values)
            self._mean_rate.follow(self._parameters.stored.values())
            return None
        welcome = self._state.welcome
        assert welcome is not None
        if operation.kind is OperationKind.WELCOME:
            self._ranks.share(json.dumps(to_wire(welcome)).encode())
            self._take_welcome(welcome)
            return None
        if operation.kind is OperationKind.SUPPLY:
            self._supply()
            return None
        # With `overwrite` or a small H, a merge discards only a step or two, which ordinary training also reverses.
        is_detectable = welcome.on_arrival == "carry" and welcome.sync_every >= LEAST_SYNC_EVERY
        if operation.kind.has_payload and self._state.has_trained and is_detectable:
            self._overwrite_check.before_merge(self._fragments[operation.fragment_index])
        return self._execute(operation)

    def _check_overwrite(self, seen: Download) -> None:
        if self._overwrite_check.are_merges_reverted(seen):
            name = type(self._optimizer).__name__ if self._optimizer is not None else "the optimizer"
            raise UnsupportedError(
                f"{name} undoes merged updates: each step restores the weights from a copy that hf-diloco cannot "
                "find. Load the model with dtype=torch.float32 and train with bf16=True, or use an optimizer that "
                "keeps its copies in optimizer.state[parameter]."
            )

    def _until(self, ended: Callable[[], Control]) -> Control:
        """Keep running planned operations until the ``ended`` callback reports completion. All ranks exit together."""
        failure: Exception | None = None
        while True:
            try:
                control = ended()
            except Exception as error:
                control = Control.FAILED
                failure = error
            max_operations = self._ranks.num_free_slots if control is Control.CONTINUE else 0
            agreed = self._boundary(Plan(control, self._exchange.plan(max_operations)))
            if control is not Control.CONTINUE and self._ranks.size > 1:
                agreed = self._boundary(Plan())  # all ranks learn the result one boundary later
            if agreed is Control.FAILED:
                self._exchange.check()
                assert failure is not None
                raise failure
            if agreed in (Control.DONE, Control.ABORT):
                return agreed
            self._exchange.pause(is_idle=self._ranks.is_idle)

    def _flush(self) -> None:
        """Record the steps that have not been counted yet. Must be called before reporting the end of training."""
        if self._boundary(self._flush_plan()) is Control.FAILED:
            self._exchange.check()
        if self._ranks.size > 1:
            self._boundary(Plan())  # with several ranks, the counts are recorded one boundary later

    def _show_notices(self) -> None:
        for text in self._exchange.notices():
            warnings.warn(text, DiLoCoWarning, stacklevel=3)

    def finish(
        self, *, interrupted: Callable[[], bool] = never, evaluate: Evaluator | None = None, is_early_stop: bool = False
    ) -> bool:
        """Wait for the run to end while exchanging the remaining updates, then load the final global parameters.

        This waits up to ``finish_wait_seconds`` for the other learners. It also waits for a syncer restart.

        Args:
            interrupted: A callback that returns True if this process must stop.
            evaluate: Evaluates the final model, if the syncer asks for that.
            is_early_stop: Whether the script has ended the training. The learner then does not wait for the end of a
                run that continues without it.

        Returns:
            Whether the model holds the final parameters. If the learner was interrupted, it keeps its local ones. If
            the run continues, it holds the latest global ones, which include all of its steps.

        Raises:
            SyncerUnreachableError: The syncer was unreachable for ``lost_timeout_seconds``. If some steps are not
                merged, this is an ``UndeliveredWorkError``.
        """
        self._interrupted = interrupted
        logger.info("[learner %d · step %d] done; waiting for the final parameters", self.learner_id, self.global_step)
        self._read_last_auxiliary()
        self._flush()
        self._departure.finish(self._auxiliary_sender.changed, is_early_stop=is_early_stop)
        if self._until(self._waits_for_release) is Control.ABORT:
            return False
        self.restore()
        self._parameters.load_buffers(self._ranks.share(self._exchange.final_buffers))
        check_healed(self._exchange, self._parameters)
        logger.info("[learner %d · step %d] the model holds the global parameters", self.learner_id, self.global_step)
        is_final = self._ranks.any(self._state.stage is Stage.RELEASED and not self._state.is_released_early)
        self._say_goodbye(evaluate)
        return is_final

    def _waits_for_release(self) -> Control:
        state = self._state
        if state.stage is Stage.RELEASED:
            return Control.DONE if state.has_final_values and self._ranks.is_idle else Control.CONTINUE
        if self.interrupted:
            return Control.ABORT
        self._exchange.check()
        self._exchange.poll_departure(is_signalled=False)
        self._final_wait.waiting_for("the final merges" if state.link.is_up else "a new connection to the syncer")
        away_seconds = self._state.seconds_without_syncer(time.monotonic())
        if away_seconds > self._plugin.lost_timeout_seconds and self._ranks.is_idle:
            if num_steps := state.unmerged_steps():
                raise UndeliveredWorkError(
                    f"The last {num_steps:,} steps of learner {self.learner_id} are not merged, because the syncer at "
                    f"{self._plugin.syncer} did not return within {away_seconds:.0f} s. To merge them, start the "
                    "syncer again, and restart this learner from its last checkpoint (resume_from_checkpoint)."
                )
            raise SyncerUnreachableError(
                f"Learner {self.learner_id} lacks the final model, because the syncer at {self._plugin.syncer} did not "
                f"return within {away_seconds:.0f} s. All its steps are merged. Start the syncer again and restart "
                "this learner, or use RUN_DIR/model if the run has finished."
            )
        return Control.CONTINUE

    def drain(self, reason: str, seconds: float, send_seconds: float = 0.0) -> bool:
        """Wait up to ``seconds`` for the unmerged steps to be merged, and return whether nothing is left to wait for.

        This is the first half of a preemption. The updates that the syncer has requested by then continue to be sent in
        the background, so the caller can save a checkpoint meanwhile. :meth:`leave` must follow, and then waits only as
        long as updates keep moving, and at most until ``send_seconds`` from now.
        """
        self._flush()
        self._departure.drain(reason, time.monotonic(), seconds, send_seconds, self._plugin.drain_seconds)
        self._wait_in(Leaving.DRAINING)
        state = self._state
        # With all steps merged, the model differs from the global parameters only by rounding errors, which a resume
        # discards. Without them, the syncer recognizes the checkpoint, and need not send the whole model again.
        is_merged = state.has_trained and not state.unmerged_steps()

        # Large state may take the rest of the notice, so the checkpoint comes first.
        is_quick = state.link.stay is None and not self._auxiliary_sender.large
        return self._end_drain(
            may_depart=is_quick and not self._departure.awaits_merges,
            loads_global=self.is_suspended and is_merged and self._ranks.is_idle,
        )

    def leave(
        self,
        reason: str,
        *,
        drain_seconds: float = 0.0,
        permanently: bool = True,
        preempted: bool = False,
        evaluate: Evaluator | None = None,
        is_early_stop: bool = False,
    ) -> None:
        """Send any unmerged progress and disconnect before the run ends. The model keeps its local parameters.

        Args:
            reason: The reason for leaving, which is shown in the syncer's log.
            drain_seconds: How long to wait for the progress to be merged. Steps that are not merged by then are lost.
            permanently: Whether the learner leaves permanently. The run ends once all learners have left permanently.
            preempted: Whether the learner is shutting down after a signal.
            evaluate: Evaluates the global model, if the syncer asks for that because the run is stopped.
            is_early_stop: Whether the script has ended the training. The run then does not wait for absent learners.
        """
        self._read_last_auxiliary()
        self._flush()
        goodbye = ms.Goodbye(reason=reason, for_good=permanently, preempted=preempted, is_early_stop=is_early_stop)
        self._departure.leave(goodbye, time.monotonic() + drain_seconds, self._auxiliary_sender.changed)
        self._wait_in(Leaving.MERGING)
        self._wait_in(Leaving.UPLOADING)
        self._log_undelivered()
        self._say_goodbye(evaluate)

    def _wait_in(self, stage: Leaving) -> None:
        """Run the planned operations until ``Departure`` ends a stage."""
        log = WaitLog(self.learner_id)

        def poll() -> Control:
            self._exchange.poll_departure(is_signalled=self._interrupted())
            if self._state.leaving is not stage:
                return Control.DONE
            if stage is Leaving.UPLOADING:
                seconds, upload = self._departure.deadline - time.monotonic(), self._departure.upload
                limit = f"for at most {seconds:.0f} s more" if seconds < math.inf else "until Ctrl-C"
                log.waiting_for(f"the upload of its changed buffers and frozen parameters, {limit}: sent {upload}")
            return Control.CONTINUE

        self._until(poll)

    def _log_undelivered(self) -> None:
        state, upload = self._state, self._departure.upload
        if state.has_trained and upload.is_large and not upload.is_complete:
            text = "[learner %d] leaves after sending %s of its changed buffers and frozen parameters"
            logger.warning(text, self.learner_id, str(upload))
        if not state.unmerged_steps():
            logger.info("[learner %d] all steps are merged", self.learner_id)
            return
        logger.warning(
            "[learner %d] leaves with %d steps that were not merged in %d of %d fragments. Updates that have already "
            "reached the syncer may still be merged.",
            self.learner_id,
            state.unmerged_steps(),
            sum(fragment.accounted_steps < state.counters.steps for fragment in state.fragments),
            len(state.fragments),
        )

    def _stay_if_asked(self, evaluate: Evaluator | None) -> None:
        """Evaluate the model that the syncer saves. See ``syncer.learners.final_evaluation``."""
        exchange, state = self._exchange, self._state
        if evaluate is None or not self._ranks.start_vote([state.link.stay is not None])()[0]:
            return
        exchange.send(state.report())
        exchange.send_last(ms.Staying())
        if self._until(self._waits_for_last_model) is Control.DONE:
            loss, score = evaluate() or (None, None)
            digests = tuple(fragment.digest for fragment in state.fragments)
            step = min(self.global_step, self.total_steps)
            exchange.send(
                ms.Evaluated(outer_step=step, loss=loss, score=score, digests=digests, weights=self.global_weights)
            )

    def _waits_for_last_model(self) -> Control:
        state = self._state
        if not self._departure.may_stay(time.monotonic()) or self._interrupted():
            return Control.ABORT
        self._final_wait.waiting_for("the last merges, to evaluate the saved model")
        return Control.DONE if isinstance(state.link.stay, ms.Evaluate) and self._ranks.is_idle else Control.CONTINUE

    def _say_goodbye(self, evaluate: Evaluator | None) -> None:
        self._stay_if_asked(evaluate)
        self._exchange.close(drain_seconds=self._exchange.send_goodbye())
        self._ranks.share(b"")  # the other ranks wait here until their transfers are complete

    def close(self) -> None:
        """Close the connection and the process groups."""
        self._exchange.close()
        if not self.reports.outlives_learner:
            self.reports.end()
        super().close()
