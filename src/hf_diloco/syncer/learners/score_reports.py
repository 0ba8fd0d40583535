"""Passes the learners' evaluations to the catalog and the tape, announces the best, and waits for the last."""

import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from hf_diloco import timebase as time
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages.script_results import RECONNECT_SECONDS
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.hangs import HUNG_SECONDS
from hf_diloco.protocol.syncer.membership.member_states import LINKED, Connection
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.storage import events
from hf_diloco.storage.catalog.catalog import Catalog, Offer
from hf_diloco.storage.catalog.scores import CurrentStage, ScriptScore
from hf_diloco.storage.tape import Tape
from hf_diloco.storage.uploaded_model import UPLOADED
from hf_diloco.syncer.export.best_parts import read_part
from hf_diloco.syncer.learners.best_upload import upload_digest
from hf_diloco.syncer.status.offers import has_evaluated_weights, kept_model
from hf_diloco.syncer.status.scores import describe_best

logger = logging.getLogger(__name__)

_UNCERTAIN_SECONDS = 10.0  # A script that does not evaluate after its training may itself wait for the summary.
_OTHER_DATA = (
    "The learners evaluate on different data, so their scores cannot select one best model. Give all of them the "
    "same evaluation set, and seed any sampling of it. To change the set, stop the run and resume it."
)


class ScoreReports:
    """The syncer's side of ``learner.reporting_link``.

    An event that enters a score is durable, because the next checkpoint may delete the model that it supersedes.

    A stage that selects the run's model is *open* from its first report until the score of the final model arrives, or
    until its scripts have said that they evaluate nothing further. While it is open, no model replaces the final one.
    """

    def __init__(
        self,
        catalog: Catalog,
        layout: FragmentLayout,
        rounds: RoundsView,
        tape: Tape,
        links: SyncerLinks,
        run_dir: Path,
    ) -> None:
        self._layout = layout
        self._catalog = catalog
        self._rounds = rounds
        self._tape = tape
        self._links = links
        self._run_dir = run_dir
        self._hosts: dict[int, str] = {}
        self._stages: dict[int, str] = {}
        self._offers: list[Offer] = []  # at the last announcement
        self._scale = catalog.scale  # which named their steps
        self._announced: dict[int, ms.BestModel] = {}
        # These learners have left the run and evaluate the final model. Each heartbeat moves their deadline.
        self._deadlines: dict[int, float] = {}
        self._uncertain: set[int] = set()  # Their scripts may not evaluate it at all.
        self._selecting: dict[int, str] = {}  # These learners have yet to end their selection by a metric.
        self._away: set[int] = set()  # These have left the run, and then lost their connection.

    def expect_returns(self, hosts: Mapping[int, str]) -> None:
        """Accept the last reports of learners that may have left the run under a syncer which has died since."""
        for learner_id, host in hosts.items():
            self._hosts[learner_id] = host.partition(",")[0]
            self._await_return(learner_id)

    def _await_return(self, learner_id: int) -> None:
        self._away.add(learner_id)
        self._deadlines[learner_id] = time.monotonic() + RECONNECT_SECONDS

    def join(self, learner_id: int, hello: ms.Hello) -> None:
        """Accept the reports of an admitted learner."""
        self.forget(learner_id)
        self._hosts[learner_id] = hello.host.partition(",")[0]

    def disconnect(self, learner_id: int, *, was_uploading: bool = False) -> None:
        """Forget a learner whose connection has ended, unless the run is ending and it may repeat what is missing."""
        host = self._hosts.get(learner_id, "")
        may_return = was_uploading or learner_id in (*self._selecting, *self._away)
        self.forget(learner_id)
        if may_return and self._rounds.phase is not RunPhase.TRAINING:
            self.expect_returns({learner_id: host})

    def forget(self, learner_id: int) -> None:
        """Accept no further report of a learner."""
        for by_learner in (self._hosts, self._stages, self._announced, self._deadlines, self._selecting):
            by_learner.pop(learner_id, None)
        self._away.discard(learner_id)
        self._uncertain.discard(learner_id)
        self._catalog.end_evaluation(learner_id)
        self._offers = []  # Its checkpoint may be out of the others' reach now.

    def observe(self, learner_id: int, message: ms.Message) -> None:
        """Follow the messages of a learner, including those after its goodbye."""
        if learner_id not in self._hosts:
            return
        if learner_id in self._away:
            self._away.discard(learner_id)
            self._renew_deadline(learner_id)
        if isinstance(message, ms.EvaluationBegins):
            self._catalog.begin_evaluation(learner_id, message.weights)
        elif isinstance(message, ms.Evaluated):
            self._record_loss(learner_id, message)
            self._catalog.end_evaluation(learner_id)
        elif isinstance(message, ms.ScriptEvaluated):
            self._record_report(learner_id, message)
        elif isinstance(message, ms.OfferBest):
            self._end_selection(learner_id, is_complete=message.ends_selection)
            self.poll()  # The learner takes the answer to mean that it has heard of the best model.
        elif isinstance(message, ms.NeedBestPart) and not message.digest.startswith(UPLOADED):
            if self.has_stayed(learner_id):
                self._links.send([learner_id], ms.BestPart(), read_part(self._catalog, self._layout, message))
        elif learner_id in self._deadlines or (isinstance(message, ms.Goodbye) and message.will_evaluate):
            if isinstance(message, ms.Goodbye) and message.may_skip_evaluation:
                self._uncertain.add(learner_id)
            elif isinstance(message, ms.Alive) and message.begins_evaluation:
                self._uncertain.discard(learner_id)
            self._renew_deadline(learner_id)

    def _renew_deadline(self, learner_id: int) -> None:
        member = self._rounds.members.get(learner_id)
        seconds = _UNCERTAIN_SECONDS if learner_id in self._uncertain else HUNG_SECONDS
        self._deadlines[learner_id] = time.monotonic() + (member.timeout(seconds) if member else seconds)

    @property
    def lacks_last_score(self) -> bool:
        """Whether a stage is open."""
        return any(stage.is_open for stage in self._catalog.scores.stages.values())

    def _lacks_result(self) -> bool:
        """Return whether a learner could still bring a score or a saved model that decides the run's result."""
        catalog = self._catalog
        inexact = [offer.score for offer in catalog.offers if not has_evaluated_weights(offer)]
        return self.lacks_last_score or any(one.checkpoint and one.loads_best for one in (*inexact, *catalog.lost))

    def _end_selection(self, learner_id: int, *, is_complete: bool) -> None:
        metric = self._selecting.pop(learner_id, None)
        if metric is not None and is_complete and not any(map(self._may_evaluate, self._selecting)):
            self._close(metric)

    def _may_evaluate(self, learner_id: int) -> bool:
        member = self._rounds.members.get(learner_id)
        return self.has_stayed(learner_id) or (member is not None and member.connection in LINKED and member.can_help)

    def _close(self, metric: str) -> None:
        if (stage := self._catalog.scores.stages.get(metric)) is not None:
            self._set_stage(metric, structs.replace(stage, is_open=False))

    def _set_stage(self, metric: str, stage: CurrentStage) -> None:
        if stage != self._catalog.scores.stages.get(metric):
            self._tape.record(events.Stage(metric=metric, stage=stage), durable=True)
            self._catalog.update(self._catalog.scores.with_stage(metric, stage))

    def has_stayed(self, learner_id: int) -> bool:
        """Return whether a learner has kept its connection after its goodbye."""
        return learner_id in self._deadlines

    def lowest_score(self, learner_id: int) -> float | None:
        """Return the score of ``--eval-every`` that a learner has to beat."""
        lowest = self._catalog.scores.lowest_value(self._stages.get(learner_id, ""))
        return None if lowest is None else lowest.value

    def best_holder(self) -> int | None:
        """Return the connected learner with the best checkpoint, if its script loads that at the end."""
        saved = [score for score in self._catalog.scores.entries if score.checkpoint and score.loads_best]
        held = [score for score in saved if self._stages.get(score.learner_id) == score.stage]
        return min(held, key=lambda score: score.cost).learner_id if held else None

    def poll(self) -> None:
        """Tell the catalog about the merges, and each learner about any change to the best model of its stage."""
        rounds = self._rounds
        mean_step = sum(version.outer_step for version in rounds.current) / len(rounds.current)
        self._catalog.advance(mean_step, max(rounds.config.sync_every, rounds.effective_sync_every))
        if self._catalog.offers == self._offers and self._catalog.scale == self._scale:
            return
        self._offers, self._scale = self._catalog.offers, self._catalog.scale
        for offer in self._offers:
            if offer.score.metric:
                self._announce(offer)

    def _announce(self, offer: Offer) -> None:
        # The final model is always kept, but a script must not take it for the best if a better one is saved.
        lost = [one for one in self._catalog.lost if one.contest == offer.score.contest and one.checkpoint]
        if lost and offer.score.model == "final":
            offer = Offer(lost[0], None, lost[0])
        best = offer.score
        holder = self._rounds.members.get(best.learner_id)
        has_failed = holder is None or holder.connection is Connection.ABSENT
        description = "\n".join(describe_best(best, kept_model(offer, self._catalog), self._run_dir))
        digest = offer.checkpoint.weights.digest if offer.checkpoint and best.model != "final" else ""
        message = ms.BestModel(
            cost=best.cost,
            checkpoint="" if has_failed else best.checkpoint,
            description=description,
            digest=upload_digest(best) if offer.is_uploaded else digest,
            is_exact=has_evaluated_weights(offer),
        )
        for learner_id, stage in self._stages.items():
            if stage == best.stage and message != self._announced.get(learner_id):
                self._announced[learner_id] = message
                self._links.send([learner_id], message)

    def awaited(self, now: float) -> list[int]:
        """Return the learners that are still evaluating the final model."""
        expected = {learner_id for learner_id, deadline in self._deadlines.items() if now < deadline}
        return sorted(expected - self._away if self._away and not self._lacks_result() else expected)

    def wait_notes(self, now: float) -> list[str]:
        """Describe the wait for those learners."""
        if self._rounds.phase is not RunPhase.FINISHED:  # One that has stopped early may be uploading its best model.
            return []
        notes = []
        for learner_id in self.awaited(now)[:1]:
            action = "evaluate the final model, for as long as the evaluation makes progress"
            if learner_id in self._away:
                action = f"reconnect with its last score or its best model, for at most {RECONNECT_SECONDS:g} s"
            notes.append(
                f"The summary waits for learner {learner_id} to {action}. To skip it, stop the syncer with Ctrl-C."
            )
        return notes

    def _record_loss(self, learner_id: int, result: ms.Evaluated) -> None:
        if result.loss is None or result.score is None:
            return
        logger.info("[syncer · step %d] Evaluation loss: %.4f", result.outer_step, result.loss)
        stage = self._stages.get(learner_id, "")
        event = events.Evaluation(learner_id=learner_id, stage=stage, **vars(result))
        self._tape.record(event, durable=True)
        self._catalog.update(self._catalog.scores.with_evaluation(event.as_score))

    def _record_report(self, learner_id: int, report: ms.ScriptEvaluated) -> None:
        if learner_id not in self._stages:
            self._offers = []  # It has not heard of any.
        self._stages[learner_id] = stage = self._enter_stage(learner_id, report) if report.metric else report.stage
        host, output_dir = self._hosts[learner_id], report.output_dir

        def with_origin(score: ms.Score) -> ScriptScore:
            fields = score._replace(stage=stage if score.stage == report.stage else score.stage)._asdict()
            return ScriptScore(
                learner_id=learner_id, host=host, output_dir=output_dir, loads_best=report.loads_best, **fields
            )

        just_evaluated = None
        if report.latest and (latest := with_origin(report.latest)) not in self._catalog.scores.recent:
            self._tape.record(events.ScriptEvaluation(score=latest))
            self._catalog.update(self._catalog.scores.with_recent(latest))
            just_evaluated = latest.weights
        for score in map(with_origin, filter(None, (report.best, report.latest))):
            earlier = self._catalog.scores
            self._catalog.update(earlier.with_entry(score), just_evaluated)
            if self._catalog.scores != earlier:
                event = events.BestCheckpoint(host=score.host, output_dir=score.output_dir, score=score)
                self._tape.record(event, durable=True)
        if just_evaluated:  # An evaluation of other weights for --eval-every goes on.
            self._catalog.end_evaluation(learner_id, just_evaluated)
        if report.latest and report.latest.model == "final":
            self._close(report.metric)
            if not report.loads_best:  # else it may need the best model
                self.forget(learner_id)

    def _enter_stage(self, learner_id: int, report: ms.ScriptEvaluated) -> str:
        """Return the stage in which the scores of a report are compared, and warn of other data."""
        if self._rounds.phase is RunPhase.FINISHED:  # A latecomer must not change which model is the result.
            report = replace(report, first_syncer=0)
        stage = self._catalog.scores.stage_after(report, self._rounds.incarnation, num_learners=len(self._hosts))
        if report.loads_best:
            self._selecting[learner_id] = report.metric
            stage = structs.replace(stage, is_open=stage.is_open or self._rounds.phase is RunPhase.TRAINING)
        self._set_stage(report.metric, stage)
        if report.knows_data and report.stage != stage.name and learner_id not in self._stages:
            self._catalog.update(self._catalog.scores.with_warning(_OTHER_DATA))
            self._tape.warn(_OTHER_DATA, [learner_id])
            self._links.send([learner_id], ms.Notice(text=_OTHER_DATA))
        return report.stage if report.stage in stage.others else stage.name
