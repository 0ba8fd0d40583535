"""Compares what a finished run reports with the marks in its model. Each message begins with the kind of problem."""

import math
from collections import Counter
from functools import reduce
from operator import and_
from pathlib import Path

import torch
from safetensors.torch import load

from fault_simulation.checks.applicability import Check, applies
from fault_simulation.disk import ROOT
from fault_simulation.problem import NUM_WEIGHTS, exact_values, merged_values
from fault_simulation.scenario import BATCH_SIZE, SECOND_CORPUS
from fault_simulation.scheduler import Process, scheduler
from fault_simulation.world import Run, World
from hf_diloco.algorithm.codec import decode
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.protocol.schedule import NEGLIGIBLE_SHARE
from hf_diloco.protocol.syncer.membership.members import RETURN_SECONDS
from hf_diloco.storage import events
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.tape import read_events
from hf_diloco.syncer.monitoring.formatting import count
from hf_diloco.tools.report.timeline import Timeline

_MAY_LOSE_MERGES = ("restore", "cut_power", "fill_disk")
HARMLESS = {"stop_run", "join", "slow_link", "branch", "deny_deletes", "expire_objects", "add_user_files"}
_MAX_LAG_SECONDS = 1.0  # between two messages that bring the progress of a run by epochs or tokens
_MAX_LAG_STEPS = 5
_MIN_MARK = 1e-5  # far below the weight of any update
_MAX_RESIDUE = 0.02  # a learner sends its rounding errors later, even those of an update that was lost


def expect(holds: object, problem: str) -> None:
    if not holds:
        scheduler.fail(problem)


def lag_steps(world: World) -> float:
    """Return by how many steps a connected learner may be behind the progress of its run."""
    return _MAX_LAG_STEPS + _MAX_LAG_SECONDS / world.scenario.step_seconds


def read_model(directory: Path) -> dict[str, torch.Tensor]:
    """Return the trainable parameters of an exported model."""
    tensors = load((directory / "model.safetensors").read_bytes())
    del tensors["shaped_by"]
    return tensors


def read_buffer(directory: Path) -> torch.Tensor:
    return load((directory / "model.safetensors").read_bytes())["shaped_by"]


def marked(is_marked: torch.Tensor) -> set[int]:
    return set(is_marked.nonzero().flatten().tolist())


def _merged_marks(merge: events.Round) -> torch.Tensor:
    return torch.from_numpy(merged_values[merge.digest][1][:-NUM_WEIGHTS])


def _deferred_marks(merge: events.Round) -> set[int]:
    """Return the marks that the syncer holds after a merge, but that the format of the download has rounded away."""
    exact = torch.from_numpy(exact_values[merge.digest, merge.version.outer_step][:-NUM_WEIGHTS])
    return marked((exact > _MIN_MARK) & (_merged_marks(merge) <= _MIN_MARK))


def _recovered_from_journal(tape: list[events.Event]) -> set[tuple[int, int]]:
    """Return the fragment and the step of each version that was the last one before a crash, and in no checkpoint."""
    steps: Counter[int] = Counter()  # of each fragment's last merge
    found: set[tuple[int, int]] = set()
    for event in tape:
        if isinstance(event, events.Round):
            steps[event.fragment_index] = event.version.outer_step
        elif isinstance(event, events.ShardRestored):
            found |= {(index, steps[index]) for index, saved in event.checkpoint if saved.outer_step < steps[index]}
        elif isinstance(event, events.Recovered):
            for index, fragment in enumerate(event.fragments):
                if fragment.checkpoint.outer_step < fragment.adopted.outer_step:
                    found.add((index, fragment.adopted.outer_step))
    return found


def surviving_merges(tape: list[events.Event], merges: list[events.Round]) -> list[events.Round]:
    """Return the merges that no recovery has undone, and check that each version has only one value."""
    digests: dict[tuple[int, tuple[int, int]], str] = {}
    applied: dict[tuple[int, int], tuple[int, int]] = {}

    def see(index: int, version: tuple[int, int], digest: str) -> None:
        is_same = digests.setdefault((index, version), digest) == digest
        expect(is_same, f"versions: fragment {index} has two values at {version}")

    for event in tape:
        if isinstance(event, events.Round):
            earlier = [merge.version for merge in merges if merge.fragment_index == event.fragment_index]
            expect(all(version < event.version for version in earlier), f"versions: {event} goes back")
            see(event.fragment_index, event.version, event.digest)
            merges.append(event)
        elif isinstance(event, events.Applied):
            if event.rounding is None:  # a lagging learner holds an approximation
                see(event.fragment_index, event.version, event.digest)
            key = event.learner_id, event.fragment_index
            expect(applied.get(key, (0, 0)) <= event.version, f"versions: {event} goes back")
            applied[key] = event.version
        elif isinstance(event, events.Recovered):
            merges = [merge for merge in merges if merge.version <= event.fragments[merge.fragment_index].adopted]
            for index, fragment in enumerate(event.fragments):
                see(index, fragment.adopted, fragment.digest)
                see(index, (event.incarnation, fragment.adopted.outer_step), fragment.digest)
    return merges


def check_run(world: World, run: Run) -> None:
    if run.directory.model.exists():
        _FinishedRun(world, run).check()
    else:
        scheduler.fail("model: the syncer exits with 0, but there is none")


class _FinishedRun:
    """The files and output of a run whose syncer has exited with code 0."""

    def __init__(self, world: World, run: Run) -> None:
        self._world, self._run = world, run
        self._status = run.status()
        self._summary = "\n".join(run.syncer.process.output)
        self._tape = list(read_events(run.directory.tape))
        self._model = read_model(run.directory.model)
        layout = FragmentLayout.build(dict.fromkeys(self._model, (world.scenario.fragment_size,)), len(self._model))
        self._fragments = [self._model[fragment.names[0]][:-NUM_WEIGHTS] for fragment in layout.fragments]
        self._marks = [Counter[int]() for _ in self._fragments]  # how often each fragment has merged each step
        # These steps were reported to a syncer that died before merging them, so its successor heard of them late.
        self._marks_reported_again: set[int] = set()
        # A checkpoint has no marks if a reset has discarded all of its steps.
        began_later = run.has_had("lose_run") and latest_run(run.directory).facts.workload.first_step > 0
        self._continues_lost_run = began_later or any(values[: run.first_mark].any() for values in self._fragments)

    def check(self) -> None:
        self._check_models()
        self._check_merges()
        self._check_end()
        self._check_tokens()
        self._check_losses()
        self._check_saved_steps()
        if self._world.scenario.data != "own" and not self._continues_lost_run:
            for coverage in self._status.coverage:
                self._check_coverage(coverage)
            expect(self._status.coverage, "coverage: there is none")
        if self._run is self._world.main:
            kept = {path.read_bytes() for path in (ROOT / "learners").rglob("marks")}
            expect(kept.issuperset(self._world.only_copies), "only copy: the last checkpoint of a lost run is deleted")

    def _check_end(self) -> None:
        status, job = self._status, self._run.job
        expect(status.state == "finished", f"status: the syncer exits with 0, but the state is {status.state!r}")
        if self._run.budget:
            self._check_budget()
        elif applies(Check.LAST_STEP, job.num_epochs is None and not self._was_ended_by_its_users()):
            expect(status.outer_step == job.num_steps, f"early end: at step {status.outer_step} of {job.num_steps}")
            reached = max(clock.global_step for clock in job.clocks)
            expect(reached >= job.num_steps, f"early end: no learner has passed step {reached}")

    def _unavoidable_tokens(self) -> int:
        """Count the first steps that began after the budget was spent, if the scripts read their data by themselves."""
        if self._world.scenario.data != "own":
            return 0
        steps = self._world.steps[self._run.first_mark :]
        first_steps = {step.pid: step for step in reversed(steps)}.values()
        spent_at = steps[: math.ceil(self._run.budget / BATCH_SIZE)][-1].at
        return sum(len(step.examples) for step in first_steps if step.began_at >= spent_at)

    def _num_padded_examples(self) -> int:
        """Count what the short last steps of a recipe's epochs lack, as they would on one machine."""
        run, scenario = self._run, self._world.scenario
        if "total_tokens" in run.options or scenario.data != "table":
            return 0
        num_lacking = -scenario.num_examples % (run.options["recipe_learners"] * BATCH_SIZE)
        num_planned_ends = run.budget // (scenario.num_examples + num_lacking)
        # The run reads on while it holds examples for an absent learner, so it may pass the end of one more epoch.
        has_read_ahead = any(step.epoch > num_planned_ends for step in self._world.steps[run.first_mark :])
        return num_lacking * (num_planned_ends + has_read_ahead)

    def _check_budget(self) -> None:
        """Check that a run by tokens misses its length only by steps that were lost, or that it heard of too late."""
        run, merged = self._run, self._status.tokens.merged
        budget, num_padded = run.budget, self._num_padded_examples()
        if applies(Check.BUDGET, not self._continues_lost_run and not self._was_ended_by_its_users()):
            scenario = self._world.scenario
            sites = {run.service_name(row.learner_id) or row.learner_id for row in self._status.learners}
            step_tokens = len(sites) * BATCH_SIZE
            # The learners round to the nearest step, and complete the one during which they hear of the end.
            num_late_steps = 1.5 + 2 * scenario.links.latency_seconds / scenario.step_seconds
            steps = self._world.steps
            late = {mark for mark, step in enumerate(steps) if step.is_cut_off} | self._marks_reported_again
            unheard = sum(len(steps[mark].examples) for mark in late)
            most = budget + num_late_steps * step_tokens + unheard + self._unavoidable_tokens()
            expect(merged <= most, f"budget: exceeded with {merged} of {budget} tokens, {unheard} cut off")
            missing = self._tokens_missing(self._marks_too_late_to_repeat())
            least = budget - num_padded - max(step_tokens / 2, NEGLIGIBLE_SHARE * budget) - missing
            expect(merged >= least, f"budget: missed with {merged} of {budget} tokens, {missing:g} lost")
        if "total_tokens" not in run.options:
            # A recipe counts the steps of the checkpoint from which the run began.
            merged += budget * latest_run(run.directory).run_spec.recipe.first_step / run.job.num_steps
        if merged + num_padded < 0.95 * budget and "Trained on" in self._summary:
            expect("ended before the last step" in self._summary, f"budget: the summary hides {merged} of {budget}")

    def _marks_too_late_to_repeat(self) -> set[int]:
        """Return the steps that the run may have lost after it had stopped its learners."""
        steps, run = self._world.steps, self._run
        marks = range(run.first_mark, len(steps))
        if run.has_had(*_MAY_LOSE_MERGES) or run is not self._world.main:
            return set(marks)
        processes = {mark: scheduler.processes[steps[mark].pid] for mark in marks}
        own = [mark for mark in marks if processes[mark].name.startswith(f"{run.name}/")]
        stopped_at = max((steps[mark].began_at for mark in own), default=0.0)
        return {mark for mark in own if processes[mark].ended_at >= stopped_at}

    def _was_ended_by_its_users(self) -> bool:
        """Return whether the user has stopped every learner that the run knew, and the summary admits the early end.

        A run does not wait for a learner that has not joined since it began or was rolled back.
        """
        joined: set[int] = set()
        for event in self._tape:
            if isinstance(event, events.Join):
                joined.add(event.learner_id)
            elif isinstance(event, events.Layout):  # the run begins, or begins again
                joined.clear()
            elif isinstance(event, events.Recovered) and event.ancestry:
                rollback = event.ancestry.last("rollback")
                if rollback and rollback.incarnation == event.incarnation:
                    joined.clear()
        is_hidden = "The run has finished" in self._summary and "ended before the last step" not in self._summary
        return bool(joined) and joined <= self._run.stopped_ids and not is_hidden

    def _check_models(self) -> None:
        expect(all(tensor.isfinite().all() for tensor in self._model.values()), "model: it is not finite")
        for service, script in self._run.learners.items():
            if script.final_model is not None and service.is_done:
                held = script.final_model.state_dict()
                is_equal = all(torch.equal(held[name], tensor) for name, tensor in self._model.items())
                expect(is_equal, f"model: {service.name} ends with other parameters than the syncer")

    def _check_merges(self) -> None:
        """Check that the model has exactly the steps in the updates that were merged, and each of them once."""
        revived = set(range(self._run.first_mark))
        # A diverged learner shrinks the marks that it lacks. int4 rounds by up to a third, which can change their sign.
        may_be_negative = torch.zeros(len(self._fragments), self._world.scenario.num_marks, dtype=torch.bool)
        # A download defers small marks to a later merge. The journal and the final model lack that rounding error.
        may_be_deferred: list[set[int]] = [set() for _ in self._fragments]
        may_be_forgotten: list[set[int]] = [set() for _ in self._fragments]
        unrounded = [torch.zeros(self._world.scenario.num_marks) for _ in self._fragments]
        recovered = _recovered_from_journal([*self._run.parent_tape, *self._tape])
        for merge in surviving_merges(self._tape, surviving_merges(self._run.parent_tape, [])):
            if not merge.participants:  # the final rounding may erase marks that are smaller than its grid
                before, after = unrounded[merge.fragment_index], _merged_marks(merge)
                expect((after - before).abs().max() <= before.abs().max() / 64, f"merges: {merge} does more than round")
                may_be_forgotten[merge.fragment_index] |= marked((after == 0) & (before != 0))
                continue
            unrounded[merge.fragment_index] = _merged_marks(merge)
            for participant in merge.participants:
                update, payload = self._world.updates[participant.update_id, merge.fragment_index]
                values = decode(payload, update.wire_format, (self._world.scenario.fragment_size,))[:-NUM_WEIGHTS]
                marks = marked(values < -0.5)
                if update.diverged_at is not None:  # it holds whole parameters, with steps that the run may have lost
                    revived |= marked(values != 0)
                    if participant.wire_format in ("int4", "int2") and merge.shares.diverged_share < 1:
                        may_be_negative[merge.fragment_index] |= values > 0
                    own = [mark for mark in marks if self._first_pid(mark) == self._first_pid(max(marks))]
                    marks = set(sorted(own)[-update.steps :])
                expect(len(marks) == update.steps, f"merges: {update} contains the steps {sorted(marks)}")
                self._marks[merge.fragment_index].update(marks)
                self._marks_reported_again.update(
                    mark for mark in marks if self._world.steps[mark].syncer_incarnation < merge.round.incarnation
                )
            may_be_deferred[merge.fragment_index] = _deferred_marks(merge)
            if (merge.fragment_index, merge.version.outer_step) in recovered:
                may_be_forgotten[merge.fragment_index] |= may_be_deferred[merge.fragment_index]
        for index, (counts, values) in enumerate(zip(self._marks, self._fragments, strict=True)):
            twice = sorted(mark for mark, times in counts.items() if times > 1)
            expect(not twice, f"merges: fragment {index} has merged the steps {twice} twice")
            extra = marked(values.abs() > _MAX_RESIDUE) - set(counts) - revived
            expect(not extra, f"merges: fragment {index} has the steps {extra}, which were undone or never merged")
            # With `overwrite`, a late update replaces the one before it.
            if applies(Check.MERGED_STEPS, self._run.options["on_arrival"] == "carry"):
                sizes = torch.where(may_be_negative[index], values.abs(), values)
                missing = set(counts) - marked(sizes > _MIN_MARK) - may_be_forgotten[index] - may_be_deferred[index]
                expect(not missing, f"merges: fragment {index} lacks the merged steps {missing}")

    def _check_tokens(self) -> None:
        status, in_model = self._status, self._tokens_in_model()
        rounding = 0.5 * len(status.learners) + 0.01
        merged = status.tokens.merged
        expect(abs(merged - in_model) <= rounding, f"status: {merged} tokens merged, but the model has {in_model:g}")
        reported = Timeline().read(self._tape).tokens.merged
        expect(abs(reported - in_model) <= rounding, f"report: {reported:g} tokens, but the model has {in_model:g}")
        if "Trained on" in self._summary:
            expect(f"Trained on {count(merged)} tokens" in self._summary, f"summary: {self._summary}")

    def _check_losses(self) -> None:
        """Check that the steps which the model lacks are reported, and that nothing is lost without a cause."""
        run, tokens = self._run, self._status.tokens
        rounding = len(self._status.learners) * (1 + run.faults.count("roll_back"))
        trained: Counter[int] = Counter()  # by process
        for step in self._world.steps[run.first_mark :]:
            trained[step.pid] += len(step.examples)
        expect(tokens.pending <= rounding, f"losses: tokens are pending after the end: {tokens}")
        expect(sum(tokens) <= trained.total() + rounding, f"losses: {trained.total()} were trained, not {tokens}")
        if applies(Check.NO_LOST_MERGE, not run.has_had("cut_power")):
            num_lost = sum(event.merges_lost for event in self._tape if isinstance(event, events.Recovered))
            expect(not num_lost, f"losses: {num_lost} merges were lost, although the power has not failed")

        # A process that is killed cannot report its last steps, but one that receives the final model can.
        rows = {row.learner_id: row for row in self._status.learners}
        for service, script in run.learners.items():
            if script.final_model is not None and (row := rows.get(script.learner_id)) and row.finished:
                pid = service.process.pid
                num_missing = trained[pid] - self._tokens_in_model(pid)
                expect(num_missing <= row.tokens_lost + 1, f"losses: {num_missing:g} tokens are missing: {row}")
                has_taken_part = self._tokens_in_model(pid) > 0  # else it may have joined during the final merges
                # The cause is in the learner's last report, which is lost if its connection breaks before its goodbye.
                if applies(Check.LOSS_HAS_CAUSE, has_taken_part and row.state == "left"):
                    num_missing -= self._tokens_missing(self._touched_marks(service.process))
                    # If the run ends before a learner that was set aside discards its steps, the syncer records why.
                    # `cause_checks` compares the recorded causes with the simulated links.
                    num_explained = max(row.tokens_overwritten, row.tokens_lost_by_reason.get("slow_link", 0))
                    expect(num_missing <= num_explained + 1, f"losses: {num_missing:g} without a cause: {row}")

        has_plan = run.job.num_epochs is None and not run.budget and not self._continues_lost_run
        if applies(Check.SUMMARY, has_plan and "Trained on" in self._summary):
            merges = surviving_merges(self._tape, surviving_merges(run.parent_tape, []))
            num_learners = run.options.get("expected_learners") or max(len(merge.participants) for merge in merges)
            num_planned_steps = run.job.num_steps - latest_run(run.directory).run_spec.num_make_up_steps
            planned = num_planned_steps * num_learners * BATCH_SIZE
            lost = tokens.lost - sum(row.tokens_overwritten for row in rows.values())
            if min(planned - tokens.merged, lost) > 0.15 * planned:
                kind = "restored run" if run.has_had("restore") else "run"
                expect("fewer tokens" in self._summary, f"summary: the {kind} hides {lost} tokens\n{self._summary}")

    def _touched_marks(self, process: Process) -> set[int]:
        """Return the steps of a process that a fault may have kept out of the model.

        A failed disk loses merges from before the next start of the syncer. A learner that is disturbed after its last
        merged step may miss the final merges.
        """
        steps = {mark: step for mark, step in enumerate(self._world.steps) if step.pid == process.pid}
        lost_until = self._run.syncer_started_at if self._run.has_had(*_MAY_LOSE_MERGES) else 0.0
        merged_at = max((steps[mark].at for mark in reduce(and_, self._marks) if mark in steps), default=0.0)
        misses_end = process.disturbed_until > merged_at
        return {mark for mark, step in steps.items() if step.at < lost_until or (misses_end and step.at > merged_at)}

    def _check_saved_steps(self) -> None:
        """Check that each step in a checkpoint from which a learner has resumed is merged or reported as lost."""
        run = self._run
        if run.has_had("roll_back", "restore", "lose_run", "cut_power", "fill_disk"):  # these lose accounts too
            return
        rows = {row.learner_id: row for row in self._status.learners}
        for learner_id, marks in (item for script in run.learners.values() for item in script.resumed_marks.items()):
            num_missing = self._tokens_missing(marks)
            if applies(Check.SAVED_STEPS, marks) and num_missing:
                row = rows[learner_id]
                expect(num_missing <= row.tokens_lost + 1, f"saved steps: {num_missing:g} tokens are missing: {row}")
        discarding = {run.service_name(row.learner_id) for row in rows.values() if row.tokens_overwritten}
        names = {
            mark: scheduler.processes[self._world.steps[mark].pid].name for mark in run.safe_marks | run.outage_marks
        }
        # A branch may have trained at the same time.
        staying = {service.name for service, script in run.learners.items() if not script.leaves}
        safe_marks = {mark for mark, name in names.items() if name in staying - discarding}
        is_sound = (
            set(run.faults) <= HARMLESS | {"restart_in_outage", "leave"} and not self._world.scenario.has_bad_data
        )
        if applies(Check.SAFE_STEPS, is_sound and safe_marks):
            num_missing = self._tokens_missing(safe_marks)
            expect(not num_missing, f"saved steps: a stop or a restart has lost {num_missing:g} tokens")

    def _tokens_missing(self, marks: set[int]) -> float:
        missing = [mark for merged in self._marks for mark in marks if mark not in merged]
        return sum(len(self._world.steps[mark].examples) for mark in missing) / len(self._marks)

    def _first_pid(self, mark: int) -> int:
        """Return the process that took a step or, if it continued others from a checkpoint, the first of those."""
        pid = self._world.steps[mark].pid
        scripts = [script for run in self._world.runs for script in run.learners.values()]
        return next((script.continued_pids[pid] for script in scripts if pid in script.continued_pids), pid)

    def _tokens_in_model(self, pid: int | None = None) -> float:
        """Count the merged tokens of one process or of all, as the mean over the fragments."""
        steps = (self._world.steps[mark] for marks in self._marks for mark in marks)
        return sum(len(step.examples) for step in steps if pid in (None, step.pid)) / len(self._marks)

    def _check_coverage(self, coverage: Coverage) -> None:
        scenario, num_epochs = self._world.scenario, self._run.job.num_epochs
        is_second = scenario.has_second_corpus and not self._world.second_corpus_ids.isdisjoint(coverage.learner_ids)
        expect(len(self._status.coverage) <= 1 + scenario.has_second_corpus, "coverage: a dataset is counted twice")
        steps = [
            step._replace(examples=[one for one in step.examples if (one >= SECOND_CORPUS) == is_second])
            for step in self._world.steps
        ]
        if not applies(Check.COVERAGE, self._run.options["on_arrival"] == "carry"):
            return  # this rule discards the steps that a learner takes during a merge
        in_model = reduce(
            and_, (Counter(one for mark in marks for one in steps[mark].examples) for marks in self._marks)
        )
        most_times = num_epochs or 2 + max((step.epoch for step in steps), default=0)
        if self._world.scenario.data == "mixture":  # each source has epochs of its own
            most_times = len(steps)
        at_most = sum(min(times, most_times) for times in in_model.values())
        expect(coverage.num_trained <= at_most, f"coverage: the model has only {at_most} examples: {coverage}")
        whole = [example for mark in reduce(and_, self._marks) for example in steps[mark].examples]
        expect(
            len(set(whole)) <= coverage.num_trained + coverage.num_skipped,
            f"coverage: the model has {len(set(whole))} distinct examples: {coverage}",
        )
        expect(
            len(whole) <= coverage.num_trained + coverage.num_skipped + coverage.num_repeated,
            f"coverage: the model has {len(whole)} examples with repeats: {coverage}",
        )
        if applies(Check.EPOCHS, num_epochs is not None and not self._was_ended_by_its_users()):
            if scenario.has_second_corpus:  # The run lets each site choose the epochs of its own corpus.
                num_epochs = min([num_epochs, *self._run.refused_epochs])
            num_missing = num_epochs * (scenario.num_examples // (2 if is_second else 1)) - at_most
            num_missing -= self._num_excused_examples(coverage)
            expect(num_missing <= coverage.num_skipped, f"early end: {num_missing} examples are missing: {coverage}")
        if not self._world.scenario.has_bad_data and not self._run.has_had("roll_back"):
            expect(not coverage.num_skipped, f"coverage: good data was skipped: {coverage}")

    def _num_excused_examples(self, coverage: Coverage) -> int:
        """Count the examples that the run has reported as unread because it lost their merges after its last epoch.

        A learner that was told that the epochs are complete has left its training loop, and so ends the run. Nor does
        a run wait for a dataset whose learners are gone, or have yet to join.
        """
        last_merge = max((at for at, event in enumerate(self._tape) if isinstance(event, events.Round)), default=0)
        joined_in_time = {event.learner_id for event in self._tape[:last_merge] if isinstance(event, events.Join)}
        if joined_in_time.isdisjoint(coverage.learner_ids) and "was left out" in self._summary:
            return coverage.num_unread
        has_lost_merges = self._run.has_had("restore", "fill_disk")
        was_too_late = any(service.name in self._world.returned_when_done for service in self._run.learners)
        for at, event in enumerate(self._tape):
            is_report = isinstance(event, events.Warned) and "left unread" in event.text
            if is_report and (self._has_lost_readers(coverage, self._tape[:at]) or (has_lost_merges and was_too_late)):
                return coverage.num_unread
        return 0

    def _has_lost_readers(self, coverage: Coverage, tape: list[events.Event]) -> bool:
        """Return whether each reader of a dataset was stopped for good, was evicted, or took no step for an hour."""
        leaves = {event.learner_id: event for event in tape if isinstance(event, events.Leave)}
        evicted = {learner_id for learner_id, event in leaves.items() if event.evicted}
        stepped_at = {scheduler.processes[step.pid].name: step.at for step in self._world.steps}
        return all(
            script.leaves
            or max(set(script.learner_ids) & set(coverage.learner_ids)) in evicted
            or self._run.syncer.process.ended_at >= stepped_at.get(service.name, 0.0) + RETURN_SECONDS
            for service, script in self._run.learners.items()
            if set(script.learner_ids) & set(coverage.learner_ids)
        )
