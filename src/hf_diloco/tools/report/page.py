"""Renders the self-contained HTML page for `hf-diloco report`."""

import datetime
import math
from collections.abc import Iterable, Sequence
from html import escape
from importlib.resources import files
from string import Template

from plotly.graph_objects import Figure
from plotly.offline import get_plotlyjs

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.syncer.remote.failures import LearnerFailure
from hf_diloco.syncer.status.scores import describe_model, values_of
from hf_diloco.tools.report import charts
from hf_diloco.tools.report.fault_labels import display_name
from hf_diloco.tools.report.timeline import Incident, IncidentKind, Timeline


def page(timeline: Timeline, title: str, failures: Sequence[LearnerFailure] = ()) -> str:
    """Render the HTML report. The run must have at least one merge."""
    tokens, status = timeline.tokens, timeline.status
    learner_ids = {span.learner_id for span in timeline.spans}
    injected = [one for one in timeline.incidents if one.what is IncidentKind.INJECTED]  # some go undetected
    faults = len(injected) or sum(one.times for one in timeline.incidents if one.is_fault)
    goodput = "unknown" if timeline.goodput is None else f"{100 * timeline.goodput:.0f} %"
    numbers = {
        "of the machines' time merged (goodput)": goodput,
        **_losses(timeline),
        "merges": f"{timeline.num_merges:,}",
        "longest time without a merge": seconds(timeline.longest_gap_seconds),
        "tokens merged": short(tokens.merged),
        "tokens lost": short(tokens.lost),
        **({"tokens undone by rollbacks": short(tokens.undone)} if tokens.undone else {}),
        **({"tokens planned (estimate)": short(status.tokens_planned)} if status.tokens_planned else {}),
        "syncer network traffic": short(timeline.bytes_received + timeline.bytes_sent) + "B",
    }
    state = "finished" if timeline.has_finished else "not finished"
    began = datetime.datetime.fromtimestamp(timeline.began_at or 0, datetime.UTC)
    when = f"· started {began:%Y-%m-%d %H:%M} UTC" if timeline.began_at else "· simulated"
    if status.stopped_seconds >= 1:
        when = f"· stopped for {clock(status.stopped_seconds)} {when}"
    ranked = sorted(timeline.incidents, key=lambda one: -round(one.tokens_lost))
    figures = [f"<section>{_figure(figure)}</section>" for figure in charts.details(timeline)]
    return Template(files(__package__).joinpath("page.html").read_text(encoding="utf-8")).substitute(
        title=escape(title),
        headline=f"{_plural(len(learner_ids), 'learner')}, {_plural(faults, 'fault')}, one model",
        subtitle=f"{escape(title)} · {state} at {_position(timeline)}"
        f" · trained for {clock(status.run_seconds or timeline.end)} {when}",
        warnings="".join(f'<p class="largest"><b>{escape(line)}</b></p>' for line in timeline.warnings),
        payoff="".join(f"<p>{escape(line)}.</p>" for line in timeline.payoff),
        largest_loss=_largest_loss(ranked),
        numbers="".join(f"<section><b>{value}</b><p>{name}</p></section>" for name, value in numbers.items()),
        timeline=f"<script>{get_plotlyjs()}</script>{_figure(charts.overview(timeline))}",
        details="".join(figures),
        coverage=_coverage(timeline.coverage),
        incidents_note="Ordered by lost tokens, and then by time. "
        "Detection time is an upper bound, measured from the learner's last recorded activity.",
        incidents=_table(ranked),
        failures="".join(map(_failure, reversed(failures))),
    )


def _failure(failure: LearnerFailure) -> str:
    log = escape("\n".join(failure.lines))
    return f'<section><h2>{escape(failure.headline)}</h2><pre class="scroll">{log}</pre></section>'


def _position(timeline: Timeline) -> str:
    status = timeline.status
    if status.recipe_total_steps:
        return f"step {status.recipe_step or 0:,} of {status.recipe_total_steps:,}"
    of_total = f" of {timeline.total_steps:,}" if timeline.total_steps else ""
    return f"step {min(timeline.outer_step, timeline.total_steps or math.inf):,}{of_total}"


def _losses(timeline: Timeline) -> dict[str, str]:
    status = timeline.status
    losses = {} if status.training_loss is None else {"last training loss": f"{status.training_loss:.4f}"}
    if status.saved_model_loss is not None:
        losses["evaluation loss of the saved model"] = f"{status.saved_model_loss:.4f}"
    elif timeline.evaluations:
        losses["last evaluation loss"] = f"{timeline.evaluations[-1][1]:.4f}"
        if timeline.is_over:
            losses["evaluation loss of the saved model"] = "unknown"
    elif score := status.script_results.latest:
        for name, value in values_of(score).items():
            losses[f"held-out {escape(name)} of {describe_model(score)}"] = f"{value:.4f}"
    if better := status.better_model:
        losses[f"lowest evaluation loss, at step {status.step_scale.step(better.outer_step):,}"] = f"{better.loss:.4f}"
    return losses


def _figure(figure: Figure) -> str:
    config = {"displayModeBar": False, "responsive": True}
    html: str = figure.to_html(full_html=False, include_plotlyjs=False, config=config)
    return html


def _coverage(datasets: Sequence[Coverage]) -> str:
    if not datasets:
        return ""
    columns = ("per epoch", "trained", "repeated", "unread", "skipped", "unreadable files")
    rows = [_row(("dataset", "learners", "unit"), columns, "th")]
    for one in sorted(datasets, key=lambda one: one.learner_ids):
        distinct = (one.num_repeated, one.num_unread) if one.is_known else (None, None)
        counts = (one.num_examples, one.num_trained, *distinct, one.num_skipped, one.num_skipped_files)
        texts = (one.dataset[:12], ", ".join(map(str, one.learner_ids)), one.unit)
        rows.append(_row(texts, ["unknown" if count is None else f"{count:,}" for count in counts]))
    return (
        "<section><h2>Data coverage</h2><p>An example counts as trained once per epoch, "
        f'when its step is merged.</p><div class="scroll"><table>{"".join(rows)}</table></div></section>'
    )


def _table(incidents: Sequence[Incident]) -> str:
    if not incidents:
        return "<p>None.</p>"
    numbers = ("tokens lost", "detected within", "reconnected after", "merged again after")
    head = _row(("time", "process", "event"), numbers, "th")
    return f'<div class="scroll"><table>{head}{"".join(map(_incident, incidents))}</table></div>'


def _largest_loss(ranked: Sequence[Incident]) -> str:
    if not ranked or ranked[0].tokens_lost < 1:
        return ""
    at, who, what = _describe(ranked[0])
    text = escape(f"At {at}, {who} {what}.")
    return f'<p class="largest"><b>Largest loss: {ranked[0].tokens_lost:,.0f} tokens.</b> {text}</p>'


def _incident(one: Incident) -> str:
    lost = f"{one.tokens_lost:,.0f}" if one.tokens_lost >= 1 else "–"
    durations = (one.noticed_seconds, one.back_seconds, one.merged_seconds)
    return _row(_describe(one), [lost, *map(seconds, durations)])


def _describe(one: Incident) -> tuple[str, str, str]:
    who = "syncer" if one.learner_id is None else f"learner {one.learner_id}"
    reason = display_name(one.reason) if one.what is IncidentKind.INJECTED else one.reason
    what = f"{one.what}: {reason}" if reason else one.what
    times = f" ({one.times} times)" if one.times > 1 else ""
    return clock(one.at), who, what + times


def _row(texts: Iterable[str], numbers: Iterable[str], cell: str = "td") -> str:
    left = "".join(f"<{cell}>{escape(text)}</{cell}>" for text in texts)
    return f"<tr>{left}{''.join(f'<{cell} class=right>{text}</{cell}>' for text in numbers)}</tr>"


def _plural(number: int, what: str) -> str:
    return f"{number:,} {what}{'' if number == 1 else 's'}"


def short(number: float) -> str:
    """Format a number with three significant digits and an SI prefix, as in 12.3 M."""
    for power, unit in ((12, "T"), (9, "G"), (6, "M"), (3, "k")):
        if number >= 10**power:
            return f"{number / 10**power:.3g} {unit}"
    return f"{number:.0f} "


def seconds(value: float | None) -> str:
    """Format a duration."""
    if value is None:
        return "–"
    return f"{value:.2f} s" if value < 10 else f"{value:.0f} s" if value < 120 else clock(value)


def clock(value: float) -> str:
    """Format a duration as hours, minutes and seconds."""
    return str(datetime.timedelta(seconds=round(value)))
