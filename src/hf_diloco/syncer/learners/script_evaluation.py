"""Records the evaluations that scripts run by themselves, announces the best, and waits for the last."""

from __future__ import annotations

from hf_diloco import timebase as time
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.hangs import HUNG_SECONDS
from hf_diloco.protocol.syncer.member_states import Connection
from hf_diloco.protocol.syncer.members import Members
from hf_diloco.storage import events
from hf_diloco.storage.script_results import CurrentStage, ScriptResults, ScriptScore
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.history.best_models import BestModels
from hf_diloco.syncer.status.scores import describe_best, describe_lost

_OTHER_DATA = (
    "The learners evaluate on different data, so their scores may select the wrong best model. Give all of them the "
    "same evaluation set, and seed any sampling of it. To change the set, stop the run and resume it."
)


class ScriptEvaluations:
    """The syncer's side of ``learner.reporting_link``."""

    def __init__(
        self,
        results: ScriptResults,
        members: Members,
        tape: Tape,
        links: SyncerLinks,
        best_models: BestModels,
        incarnation: int,
    ) -> None:
        self.results = results
        self._members = members
        self._tape = tape
        self._links = links
        self._best_models = best_models
        self._incarnation = incarnation
        best_models.keep_selected(results)
        self._hosts: dict[int, str] = {}
        self._stages: dict[int, str] = {}
        self._announced: dict[int, ms.BestModel] = {}
        # These learners have left the run and evaluate the final model. Each heartbeat moves their deadline.
        self._deadlines: dict[int, float] = {}

    def join(self, learner_id: int, hello: ms.Hello) -> None:
        """Accept the reports of an admitted learner."""
        self.forget(learner_id)
        self._hosts[learner_id] = hello.host.partition(",")[0]

    def forget(self, learner_id: int) -> None:
        """Forget a learner whose connection has ended."""
        for by_learner in (self._hosts, self._stages, self._announced, self._deadlines):
            by_learner.pop(learner_id, None)
        self._best_models.end_evaluation(learner_id)

    def observe(self, learner_id: int, message: ms.Message) -> None:
        """Follow the messages of a learner, including those after its goodbye."""
        if learner_id not in self._hosts:
            return
        if isinstance(message, ms.ScriptEvaluated):
            self._record(learner_id, message)
        elif isinstance(message, ms.EvaluationBegins):
            self._best_models.begin_evaluation(learner_id, message.weights)
        elif isinstance(message, ms.ScriptWarning):
            self.results = self.results.with_warning(message.text)
        elif learner_id in self._deadlines or (isinstance(message, ms.Goodbye) and message.will_evaluate):
            member = self._members.get(learner_id)
            self._deadlines[learner_id] = time.monotonic() + (member.timeout(HUNG_SECONDS) if member else HUNG_SECONDS)

    def announce_best(self) -> None:
        """Tell each learner about the best model of its stage, if that or its location has changed."""
        messages = {one.stage: self._describe(one) for one in self.results.selected}
        for learner_id, stage in self._stages.items():
            if stage in messages and messages[stage] != self._announced.get(learner_id):
                self._announced[learner_id] = messages[stage]
                self._links.send([learner_id], messages[stage])

    def _describe(self, best: ScriptScore) -> ms.BestModel:
        holder = self._members.get(best.learner_id)
        has_failed = holder is None or holder.connection is Connection.ABSENT
        lines = describe_best(best, self._best_models.find(best.weights), self._best_models.directory.path)
        return ms.BestModel(
            cost=best.cost, checkpoint="" if has_failed else best.checkpoint, description="\n".join(lines)
        )

    def awaited(self, now: float) -> list[int]:
        """Return the learners that are still evaluating the final model."""
        return sorted(learner_id for learner_id, deadline in self._deadlines.items() if now < deadline)

    def wait_notes(self, now: float) -> list[str]:
        """Describe the wait for those learners."""
        return [
            f"The summary waits for learner {learner_id} to evaluate the final model, for as long as the evaluation "
            "makes progress. To skip it, stop the syncer with Ctrl-C."
            for learner_id in self.awaited(now)[:1]
        ]

    def stage_of(self, report: ms.ScriptEvaluated) -> str:
        """Return the stage in which the scores of an observed report are compared."""
        current = self.results.stages.get(report.metric)
        return current.name if current else report.stage

    def _enter_stage(self, learner_id: int, report: ms.ScriptEvaluated) -> None:
        """Let the first report of a metric since the syncer's start decide its stage, and warn of other data.

        Only a new process begins a stage. One that has outlived a syncer continues the stage that it has been in.
        """
        current = self.results.stages.get(report.metric)
        is_new_launch = current is None or report.first_syncer > current.incarnation
        stage = CurrentStage(
            name=report.stage if is_new_launch else self.stage_of(report), incarnation=self._incarnation
        )
        self._update(self.results.with_stage(report.metric, stage), events.Stage(metric=report.metric, stage=stage))
        if report.knows_data and report.stage != stage.name and learner_id not in self._stages:
            self.results = self.results.with_warning(_OTHER_DATA)
            self._tape.warn(_OTHER_DATA, [learner_id])
            self._links.send([learner_id], ms.Notice(text=_OTHER_DATA))

    def _record(self, learner_id: int, report: ms.ScriptEvaluated) -> None:
        if report.metric:
            self._enter_stage(learner_id, report)
        self._stages[learner_id] = stage = self.stage_of(report)
        host, output_dir = self._hosts[learner_id], report.output_dir

        def with_origin(score: ms.Score) -> ScriptScore:
            fields = score._replace(stage=stage if score.stage == report.stage else score.stage)._asdict()
            return ScriptScore(
                learner_id=learner_id, host=host, output_dir=output_dir, loads_best=report.loads_best, **fields
            )

        if report.latest is not None:
            latest = with_origin(report.latest)
            self._update(self.results.with_evaluation(latest), events.ScriptEvaluation(score=latest))
        for score in filter(None, (report.best, report.latest)):
            self._select(with_origin(score))
        self._best_models.keep_selected(self.results)
        self._best_models.record_score(learner_id, report.latest.weights if report.latest else None)
        if report.latest is not None and report.latest.model == "final":
            self.forget(learner_id)
        self.announce_best()

    def _select(self, score: ScriptScore) -> None:
        if self._is_better_but_lost(score):
            self.results = self.results.with_warning(describe_lost(score))
            return
        if (results := self.results.with_best(score)) == self.results:
            return
        # The events are durable, because the next checkpoint may delete the model that they supersede.
        for best in dict.fromkeys((results.best[0], results.selected[0])):
            self._tape.record(
                events.BestCheckpoint(host=best.host, output_dir=best.output_dir, score=best), durable=True
            )
        self.results = results

    def _is_better_but_lost(self, score: ScriptScore) -> bool:
        best = self.results.best_of(score.stage)
        if best is None or score.value is None or score.model == "final":
            return False
        return score.cost < best.cost and self._best_models.has_lost(score.weights)

    def _update(self, results: ScriptResults, event: events.Event) -> None:
        if results != self.results:
            self._tape.record(event)
            self.results = results
