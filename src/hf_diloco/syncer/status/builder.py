"""Builds the status that the syncer publishes.

To add a field, declare it in ``storage/status_file.py`` and set it here. It then appears in ``status.json`` and, if it
is a number, in the metrics. ``syncer/monitoring/formatting.py`` decides what the terminal shows.
"""

import math
from dataclasses import dataclass

import msgspec

import hf_diloco
from hf_diloco.algorithm import kernels
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.leases.state import DataState
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.member_states import LINKED
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.mirror.background import Mirror
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import History, SavedRun
from hf_diloco.storage.status_file import OVER, Status
from hf_diloco.syncer.history.recipe_position import last_merged_step, stored_recipe_position
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.run import RunCoordinator
from hf_diloco.syncer.status.accounting import Ledger
from hf_diloco.syncer.status.offers import describe_catalog
from hf_diloco.syncer.status.run_clock import RunClock
from hf_diloco.syncer.status.scores import missing_best

_NUM_NAMED_BATCHES = 3
_MAX_BATCH_TEXT = 400


@dataclass(frozen=True, kw_only=True)
class SyncerProcess:
    """What the status needs to know about the syncer, whether or not it has a run."""

    config: SyncerConfig
    links: SyncerLinks
    mirror: Mirror
    resumption: Resumption
    uptime_seconds: float
    run_clock: RunClock
    earlier_merge_at: float  # the last merge of a syncer that died, or else the start of this one
    cpu_load: float
    unavailable_shards: list[int]
    is_stopping: bool
    final_status: Status | None  # of a finished run that no learner has reopened


def build_status(process: SyncerProcess, run: RunCoordinator | None, now: float) -> Status:
    """Return the status of the syncer, its run and its learners. ``run`` is ``None`` until it begins or is restored."""
    if process.is_stopping and process.final_status:
        return msgspec.structs.replace(process.final_status, state="finished")
    config = process.config if run is None else run.run_spec.config  # the first learner completes the settings
    status = _while_waiting(process, now) if run is None else _while_running(run, now)
    if process.is_stopping and status.state != "finished":
        status.state = "stopped"
    if process.is_stopping or (run is not None and run.view.done(now)):
        status.waits, status.wait_notes = [], []
    if run is not None and not process.is_stopping:
        status.wait_notes += run.amendments.wait_notes(now) or run.score_reports.wait_notes(now)
    if run is not None:
        run.writes.describe(status, now)
    status.version = hf_diloco.__version__
    status.address = process.links.address
    status.seconds = round(process.uptime_seconds, 1)
    status.run_seconds = process.run_clock.read(now, status.learners)
    status.saving_seconds = round(process.run_clock.saving_seconds, 3)
    status.stopped_seconds = round(process.run_clock.stopped_seconds, 3)
    status.peak_learners = max(process.run_clock.peak_learners, len(status.last_participants))
    status.syncer_restarts = process.resumption.num_restarts
    status.sync_every = config.sync_every
    status.num_shards = config.num_shards or config.expected_learners
    status.total_tokens = config.total_tokens
    status.syncer_shards = config.syncer_shards
    status.wire_format = config.wire_format if run is None else run.view.link_plan.download_format
    status.automatic_settings = [name for name in ("wire_format", "sync_every") if config.is_automatic(name)]
    status.offers_rpc = getattr(process.links, "offers_rpc", None)
    if status.state != "finished":
        status.unavailable_shards = process.unavailable_shards
    if status.state not in OVER:
        merged_at = None if run is None else run.ledger.recent.last_at
        status.seconds_since_merge = round(now - (merged_at or process.earlier_merge_at), 1)
    process.mirror.describe(status)
    if run is not None:
        _describe_bottleneck(status, run.ledger, process.cpu_load)
    return status


def refresh_final_status(stored: Status, built: Status, mirror: Mirror) -> Status:
    """Return the status to store when a syncer finds that its run has ended, and exits without serving it."""
    status = stored
    if stored.state != "finished":  # it was written during a rollback or an extension that never took effect
        status = msgspec.structs.replace(built, learners_needed=None, learners_here=None, seconds_since_merge=None)
    status = msgspec.structs.replace(status, state="finished", written_at=None)
    mirror.describe(status)
    return status


def _while_waiting(process: SyncerProcess, now: float) -> Status:
    config = process.config
    if process.resumption.saved is not None:
        status = stored_status(process.resumption.saved, process.resumption.history, process.resumption.catalog, now)
    else:
        status = Status(total_steps=config.total_steps)
        if not config.is_automatic("num_fragments"):  # the default depends on the model
            status.num_fragments = config.num_fragments
    status.state = "waiting"
    status.learners_needed = config.expected_learners
    status.learners_here = 0
    return status


def stored_status(saved: SavedRun, history: History, catalog: Catalog, now: float) -> Status:
    """Return the position and the token counts of a run that the syncer has not resumed yet."""
    ledger = Ledger.of_checkpoint(saved, history, history.merges)
    status = ledger.status({}, now, wants_damping=saved.run_spec.config.damping != "off")
    _describe_plan(status, saved.run_spec, ledger, history.ancestry)
    describe_catalog(status, catalog)
    step = last_merged_step(saved, history)
    if history.final:
        status.state = "finished"
        step = max(step, saved.facts.global_step)
        status.coverage = saved.facts.coverage
        status.num_missing_sites = _num_missing_sites(status, saved.run_spec, saved.facts.data)
        status.stopped_early = saved.facts.has_stopped_early
        status.num_repair_steps = max(saved.facts.repaired_at - step, 0)
    status.outer_step = min(step, status.total_steps or step)
    if saved.run_spec.length.unit is Unit.RECIPE_STEPS:
        status.recipe_steps = status.recipe_total_steps = int(saved.run_spec.length.amount)
        position = min(stored_recipe_position(saved, history), status.recipe_steps)
        status.recipe_step = round(position)
        status.progress = position / status.recipe_steps
    return status


def _while_running(run: RunCoordinator, now: float) -> Status:
    config = run.run_spec.config
    status = run.ledger.status(_states_and_notes(run, now), now, wants_damping=run.view.config.damping != "off")
    if status.damping and (speedup := run.view.missing_speedup):
        status.damping = _with_missing_cores(status.damping, speedup)
    status.state = _state_name(run)
    status.outer_step = run.outer_step
    status.progress = run.view.share_done
    _describe_plan(status, run.run_spec, run.ledger, run.ancestry)
    _describe_recipe(status, run)
    status.num_fragments = config.num_fragments
    status.eval_every = config.eval_every
    status.model_bytes = 4 * run.run_spec.layout.num_parameters
    if run.view.members.present:
        status.step_seconds = run.view.step_seconds
    status.effective_sync_every = round(run.view.effective_sync_every, 1)
    if status.state == "training" and status.merges:
        bytes_left = run.view.bytes_until(run.run_spec.last_step)
        status.projected_bytes = status.bytes_received + status.bytes_sent + round(bytes_left)
    status.coverage = run.data.coverage()
    status.num_missing_sites = _num_missing_sites(status, run.run_spec, run.data.state)
    status.overlap = run.overlap.latest
    status.saved_model_loss = run.catalog.scores.loss_of(run.state.digests)
    status.setting_warnings = list(run.shared_progress.setting_warnings)
    if run.saved:
        status.outdated_tensors = run.initial_model.auxiliary.outdated_steps()
        status.num_repair_steps = max(run.view.repaired_at - run.view.outer_step, 0)
    status.stopped_early = run.has_stopped_early
    _describe_incidents(status, run)
    run.health.describe(status)
    run.divergence.describe(status)
    describe_catalog(status, run.catalog)
    status.missing_best = missing_best(status)
    run.wait_report.describe(status, now)
    for learner in status.learners:
        if (reason := run.evictions.reasons.get(learner.learner_id)) is not None:
            learner.evicted = True
            learner.note = f"evicted: {reason}"
        member = run.view.members.get(learner.learner_id)
        if member is not None and member.incarnation:  # else it left under an earlier syncer
            learner.finished = run.view.has_finished(member)
        if member is not None and member.connection in LINKED:
            learner.hung = member.is_hung
            upload = run.view.upload_plan(member)
            learner.wire_format = upload.wire_format
            # The plan leaves out the frequent merges early in a run and after crashes.
            interval = min(upload.interval, run.view.effective_sync_every) if upload.is_awaited else upload.interval
            learner.sync_every = max(round(interval), 1)
            learner.needed_bytes_per_second = run.view.needed_bytes_per_second(member)
            learner.upload_bytes_per_second = _rate(member.upload_meter.seconds_per_byte)
            learner.download_bytes_per_second = _rate(member.download_seconds_per_byte)
    return msgspec.structs.replace(status, **run.view.waits_for(now))


def _describe_plan(status: Status, run_spec: RunSpec, ledger: Ledger, ancestry: Ancestry) -> None:
    status.num_partitions = run_spec.hello.num_shards
    status.total_epochs = run_spec.num_epochs
    status.total_tokens = run_spec.config.total_tokens
    status.total_steps = run_spec.last_step
    status.tokens_planned = ledger.tokens_planned(run_spec)
    status.tokens_undone = ancestry.tokens_undone


def _num_missing_sites(status: Status, run_spec: RunSpec, data: DataState) -> int:
    """Count the expected learners that have never joined, if each of the others has declared its data as its own."""
    datasets = data.datasets.values()
    are_separate = all(dataset.spec.is_own and len(dataset.learner_ids) == 1 for dataset in datasets)
    if not (datasets and are_separate) or status.num_partitions:  # The number of partitions is known.
        return 0
    num_joined = len(status.learners) + status.departed_learners
    return max(run_spec.config.expected_learners - num_joined, 0)


def _describe_incidents(status: Status, run: RunCoordinator) -> None:
    quarantines = [dataset.quarantine for dataset in run.data.state.datasets.values()]
    batches = [item for quarantine in quarantines for item in quarantine.skipped if item.is_batch]
    status.skipped_batches = [str(item)[:_MAX_BATCH_TEXT] for item in batches[:_NUM_NAMED_BATCHES]]
    status.evictions = sorted(run.evictions.reasons.items())
    own_forks = [fork for fork in run.ancestry.forks if fork.run_id == run.ancestry.run_id]
    status.restored_steps = [fork.outer_step for fork in own_forks if fork.kind == "restore"]


def _describe_recipe(status: Status, run: RunCoordinator) -> None:
    recipe, length = run.run_spec.recipe, run.run_spec.length
    status.recipe_batch_size = recipe.size if recipe.is_known and recipe.is_settled else None
    status.recipe_total_steps = run.shared_progress.measure.num_recipe_steps
    status.recipe_steps = status.recipe_total_steps if length.unit is Unit.RECIPE_STEPS else None
    status.recipe_step = run.step if status.recipe_total_steps else None
    num_examples = sum(one.examples_merged + one.examples_pending for one in run.ledger.accounts.values())
    first = run.run_spec.hello
    num_recipe_steps = recipe.step_after(num_examples) - first.recipe_step
    if num_recipe_steps > 0 and status.outer_step > first.resumed_at:
        status.batch_growth = round(num_recipe_steps / (status.outer_step - first.resumed_at), 2)


def _rate(seconds_per_byte: float | None) -> float | None:
    return round(1 / seconds_per_byte, 1) if seconds_per_byte else None


def _states_and_notes(run: RunCoordinator, now: float) -> dict[int, tuple[str, str]]:
    is_over = run.view.phase is RunPhase.FINISHED
    learners = {}
    if run.ancestry.began_as_branch:  # it counts the original run's learners, but expects none of them
        learners = dict.fromkeys(run.ledger.accounts, ("left", "trained the original run"))
    for learner_id, member in run.view.members.items():
        learners[learner_id] = member.state(now), "" if is_over else member.note(now)
    evaluator = run.evaluations.evaluator
    if evaluator is not None and not is_over:
        state, note = learners[evaluator]
        if run.evaluations.has_begun or not note:
            learners[evaluator] = state, "evaluating the global model"
    for learner_id, note in run.view.hang_notes(now).items():
        learners[learner_id] = learners[learner_id][0], note
    return learners


def _state_name(run: RunCoordinator) -> str:
    if not run.view.started:
        return "waiting"
    if run.view.phase is RunPhase.FINISHED:
        return "finished"
    if run.view.phase in (RunPhase.DRAINING, RunPhase.SAVING):
        return "finishing"
    return "training" if run.view.members.connected() else "no learners"


def _with_missing_cores(line: str, speedup: float) -> str:
    num_cores = kernels.num_threads("syncer")
    num_needed = math.ceil(num_cores * speedup)
    remedy = " Use --syncer-shards for more than one host." if num_needed > kernels.MAX_SYNCER_THREADS else ""
    return f"{line.removesuffix('.')}. The syncer needs about {num_needed:,} cores instead of {num_cores}.{remedy}"


def _describe_bottleneck(status: Status, ledger: Ledger, cpu_load: float) -> None:
    utilization = ledger.recent.utilization(status.syncer_shards, cpu_load)
    if utilization is None:
        return
    status.syncer_cpu_busy, status.syncer_disk_busy = utilization
    is_waiting = status.learners_needed is not None or status.unavailable_shards
    if status.state == "training" and status.is_behind and not is_waiting:
        status.bottleneck = ledger.recent.without_damping(utilization, status.syncer_shards).bottleneck
