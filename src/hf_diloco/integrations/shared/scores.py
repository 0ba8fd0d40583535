"""Turns the metrics of a script's evaluation into a report for the syncer."""

import math
from collections.abc import Mapping
from typing import Any

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.position import run_position
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.reporting_link import ReportingLink
from hf_diloco.protocol.messages import EvaluatedModel, Score, ScriptEvaluated, WeightsId

_LOGGED_LOSSES = ("eval_loss", "eval/loss", "val_loss", "val/loss")


def finite(value: Any) -> float | None:
    """Convert a metric to a float, or return None if it is not a finite number."""
    try:
        number = float(value.item() if hasattr(value, "item") else value)
    except TypeError, ValueError, RuntimeError:
        return None
    return number if math.isfinite(number) else None


def score_at(position: Mapping[str, Any], model: EvaluatedModel, loss: Any) -> Score:
    """Describe an evaluation at a position in the run. See ``shared.position``."""
    recipe_step = round(position["recipe_step"]) if "recipe_step" in position else None
    return Score(position.get("global_step", 0), recipe_step, model, finite(loss))


def current_score(member: Membership, loss: Any, *, is_swapped: bool = False) -> Score:
    """Describe an evaluation of the learner's present parameters, or of the global ones if they are swapped in."""
    is_alone = isinstance(member.learner, Leader) and not member.learner.has_peers
    model: EvaluatedModel = "global" if is_swapped or is_alone else "local"
    return score_at(run_position(member), "final" if member.holds_global else model, loss)


def current_weights(member: Membership, *, is_swapped: bool) -> WeightsId:
    """Identify the parameters that the model holds. Only rank 0 knows the global ones."""
    if not isinstance(member.learner, Leader):
        return WeightsId(member.learner.global_step)
    weights = member.learner.global_weights
    if is_swapped or member.holds_global:
        return weights._replace(digest="", fragment_steps=()) if member.has_edited_final_model else weights
    return WeightsId(member.learner.global_step, incarnation=member.learner.reports.incarnation)


class FinalLoss:
    """Reports the loss of the run's final model, unless the script has loaded other weights since the run ended."""

    def __init__(self, member: Membership, reports: ReportingLink) -> None:
        self._reports = reports
        self._score = current_score(member, None)
        self._parameters = member.parameters
        self._checksums = member.learner.checksums

    def begin(self, *, is_same_model: bool = True) -> bool:
        """Tell the syncer whether the loss will follow, and return that."""
        is_unchanged = is_same_model and self._parameters.checksums() == self._checksums
        if is_unchanged:
            self._reports.begin_last_evaluation()
        else:
            self._reports.end()
        return is_unchanged

    def report(self, loss: Any) -> None:
        """Send the loss, after which the connection closes."""
        self._reports.report(ScriptEvaluated(latest=self._score._replace(loss=finite(loss))))


def report_logged_loss(member: Membership, values: Mapping[str, Any]) -> None:
    """Report the held-out loss among the values that a loop passes to ``accelerator.log``, if there is one."""
    name = next((name for name in _LOGGED_LOSSES if name in values), None)
    if name is None or not isinstance(member.learner, Leader):
        return
    reports = member.learner.reports
    if not member.has_ended:
        reports.await_final_loss(member)
        reports.report(ScriptEvaluated(latest=current_score(member, values[name])))
        return
    # A correction that the syncer has yet to receive would look like other weights, and end the connection.
    is_expected = member.holds_global and reports.expects_last_evaluation and not reports.expects_amendment
    if is_expected and (final := FinalLoss(member, reports)).begin():
        final.report(values[name])


def end_reports(member: Membership) -> None:
    """Stop waiting for the final loss of a loop, which has ended or has replaced its model."""
    if isinstance(member.learner, Leader):
        member.learner.reports.end()
