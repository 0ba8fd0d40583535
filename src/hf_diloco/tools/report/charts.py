"""Builds the Plotly charts for the HTML report."""

from collections.abc import Iterable
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray
from plotly.graph_objects import Figure
from plotly.subplots import make_subplots

from hf_diloco.tools.report.fault_labels import label_of
from hf_diloco.tools.report.timeline import Incident, IncidentKind, StateSpan, Timeline

Numbers = NDArray[np.float64]

_MAX_BINS = 600
_MERGES_PER_BIN = 4
# A short run is not smoothed: it gets a bin for each merge, up to this number.
_MIN_BINS = 60
_ORANGE, _TEAL, _GREY = "#f97316", "#14b8a6", "#94a3b8"  # all colors are legible on light and dark backgrounds
_VIOLET = "#8b5cf6"
_STATES = {
    "training": ("missed merges", "rgba(20, 184, 166, 0.35)"),  # `_draw_merging` darkens it by participation
    "recovering": ("joining, recovering", "#fbbf24"),
    "away": ("disconnected, still training", "#818cf8"),
    "dead": ("down", "#ef4444"),
}
_UNITS = ((3 * 86400, 86400, "days"), (3 * 3600, 3600, "hours"), (180, 60, "minutes"), (0, 1, "seconds"))
_MANY_FAULTS = 60  # from this number on, markers are smaller
_MAX_LABELS = 8  # more would overlap, so they appear only on hover
_LABEL_ROWS = 4
_NUM_STEP_LABELS = 8
_TOP, _BOTTOM, _GAP, _LABEL_HEIGHT = 40, 40, 60, 22  # pixels


class _TimeAxis:
    """The time axis shared by all charts. Chooses a display unit and splits the run into equal bins."""

    def __init__(self, timeline: Timeline) -> None:
        length = max(timeline.end, 1e-3)
        self._unit_seconds, self.unit = next((size, name) for least, size, name in _UNITS if length >= least)
        self.range = [0.0, length / self._unit_seconds]
        num_merges = max(len(timeline.merges), 1)
        num_bins = min(max(num_merges // _MERGES_PER_BIN, _MIN_BINS), num_merges, _MAX_BINS)
        self.edges = np.linspace(0, length, num_bins + 1)
        self.centers = self.place((self.edges[1:] + self.edges[:-1]) / 2)
        self.x = {"x0": self.centers[0], "dx": self.range[1] / num_bins}  # the centers in Plotly's compact form

    def place(self, at: ArrayLike) -> Numbers:
        """Convert seconds to axis coordinates."""
        return np.asarray(at, dtype=np.float64) / self._unit_seconds

    def sum(self, at: ArrayLike, values: ArrayLike | None = None) -> Numbers:
        """Sum the values in each time bin, or count the events if no values are given."""
        weights = None if values is None else np.asarray(values, dtype=np.float64)
        return np.histogram(np.asarray(at, dtype=np.float64), self.edges, weights=weights)[0].astype(float)

    def mean(self, at: ArrayLike, values: ArrayLike) -> Numbers:
        """Average the values in each bin. An empty bin is NaN, which Plotly draws as a gap."""
        at = np.asarray(at)
        values = np.asarray(values)
        kept = np.isfinite(values)
        counts = self.sum(at[kept])
        return np.where(counts > 0, self.sum(at[kept], values[kept]) / np.maximum(counts, 1), np.nan)


def overview(timeline: Timeline) -> Figure:
    """Plot the loss, learner states and merge participants on a shared time axis."""
    time = _TimeAxis(timeline)
    ids = sorted({span.learner_id for span in timeline.spans})
    updates = _updates(timeline)
    loss_title = "Loss" if np.isfinite(updates[:, 2]).any() else "Loss (not recorded)"
    heights = [260, min(max(36 * len(ids), 90), 600), 110]
    figure = make_subplots(
        rows=3, shared_xaxes=True, row_heights=heights, vertical_spacing=_GAP / (sum(heights) + 2 * _GAP),
        subplot_titles=(loss_title, "Learners", "Learners in each merge"),
    )  # fmt: skip
    _style(figure, sum(heights) + 2 * _GAP, time, num_rows=3)
    rows = {learner_id: row for row, learner_id in enumerate(ids)}
    row_pixels = heights[1] / len(ids)
    gap = 4 if row_pixels > 10 else 0
    _draw_learners(figure, timeline, time, rows, 1 - gap / row_pixels)
    _draw_merging(figure, timeline, time, updates, rows, gap)
    loss = _draw_loss(figure, timeline, time, updates, ids)
    _draw_faults(figure, timeline, time, rows, loss, min(row_pixels, 9))
    participants = time.mean(_merges(timeline, "at"), _merges(timeline, "num_participants"))
    participants = np.nan_to_num(_bridged(participants, timeline.spans, time))
    _line(figure, time, participants, "learners merged", _TEAL, row=3, fill="tozeroy")
    for begin, end in time.place(np.reshape(timeline.outages, (-1, 2))):
        for row in (1, 2, 3):
            is_first = not any(shape.name == "syncer down" for shape in figure.layout.shapes)
            figure.add_vrect(
                x0=begin, x1=end, fillcolor=_GREY, opacity=0.3, line_width=0, layer="below", row=row, col=1,
                name="syncer down", legendgroup="no syncer", showlegend=is_first,
            )  # fmt: skip
    figure.update_yaxes(row=2, range=[len(ids) - 0.5, -0.5], showgrid=False, zeroline=False)
    step = -(-len(ids) // 20)
    figure.update_yaxes(row=2, tickvals=list(range(0, len(ids), step)), ticktext=[str(one) for one in ids[::step]])
    figure.update_yaxes(row=3, rangemode="tozero")
    _label_steps(figure, timeline, time)
    loss_legend = {**figure.layout.legend.to_plotly_json(), "y": figure.layout.yaxis.domain[1]}
    figure.update_layout(legend_y=figure.layout.yaxis2.domain[1], legend2=loss_legend)
    return figure


def _label_steps(figure: Figure, timeline: Timeline, time: _TimeAxis) -> None:
    """Show the step below the loss, at equal intervals of time. It can fall, after a rollback."""
    at = (np.arange(_NUM_STEP_LABELS) + 0.5) * timeline.end / _NUM_STEP_LABELS
    steps = np.interp(at, _merges(timeline, "at"), _merges(timeline, "outer_step"))
    labels = [f"step {timeline.status.step_scale.step(round(step)):,}" for step in steps]
    figure.update_xaxes(row=1, showticklabels=True, tickvals=time.place(at), ticktext=labels)


def _updates(timeline: Timeline) -> Numbers:
    """Return the time, learner id and loss of each learner in each merge, with shape (updates, 3)."""
    merges = timeline.merges
    columns = [
        np.repeat(_merges(timeline, "at"), [merge.num_participants for merge in merges]),
        np.fromiter(chain.from_iterable(merge.learner_ids for merge in merges), float),
        np.fromiter(chain.from_iterable(merge.losses for merge in merges), float),
    ]
    return np.stack(columns, axis=1)


def _draw_learners(figure: Figure, timeline: Timeline, time: _TimeAxis, rows: dict[int, int], width: float) -> None:
    """Draw each learner's states as horizontal bars along the time axis."""
    figure.add_bar(x=[None], y=[None], name="training", marker={"color": _TEAL}, row=2, col=1)
    for state, (name, color) in _STATES.items():
        spans = [span for span in timeline.spans if span.state == state]
        label = state if state == "training" else name
        begin = time.place([span.begin for span in spans])
        end = time.place([span.end for span in spans])
        figure.add_bar(
            base=begin, x=end - begin, y=[rows[span.learner_id] for span in spans], orientation="h", name=name,
            width=width, marker={"color": color, "line": {"color": color, "width": 0.5}},
            customdata=[[span.learner_id, span.end - span.begin] for span in spans],
            hovertemplate="learner %{customdata[0]}: " + label + ", %{customdata[1]:.1f} s<extra></extra>",
            showlegend=True, row=2, col=1,
        )  # fmt: skip


def _draw_merging(
    figure: Figure, timeline: Timeline, time: _TimeAxis, updates: Numbers, rows: dict[int, int], gap: int
) -> None:
    """Shade each learner's row by the fraction of merges it participated in. Without a merge, none was missed."""
    merges = time.sum(_merges(timeline, "at"))
    shares = []
    for learner_id in rows:
        share = time.sum(updates[updates[:, 1] == learner_id, 0]) / np.maximum(merges, 1)
        own_spans = (span for span in timeline.spans if span.learner_id == learner_id)
        shares.append(np.where(merges > 0, share, _is_training(own_spans, time)))
    figure.add_heatmap(
        z=np.round(100 * np.array(shares)).astype(np.uint8), **time.x, y=list(rows.values()), zmin=0, zmax=100,
        colorscale=[[0, "rgba(20, 184, 166, 0)"], [1, "rgba(20, 184, 166, 1)"]], showscale=False, hoverinfo="skip",
        ygap=gap, row=2, col=1,
    )  # fmt: skip


def _draw_loss(figure: Figure, timeline: Timeline, time: _TimeAxis, updates: Numbers, ids: list[int]) -> Numbers:
    """Plot the per-learner and mean loss curves, and return the mean loss."""
    color = f"rgba(148, 163, 184, {max(0.12, len(ids) ** -0.5):.2f})"  # fainter with more learners
    _add_legend_entry(figure, "each learner", mode="lines", line={"color": _GREY, "width": 1})
    for learner_id in ids:
        own = updates[updates[:, 1] == learner_id]
        own_spans = [span for span in timeline.spans if span.learner_id == learner_id]
        own_loss = _bridged(time.mean(own[:, 0], own[:, 2]), own_spans, time)
        _line(figure, time, own_loss, f"learner {learner_id}", color, width=1)
    mean = _bridged(time.mean(updates[:, 0], updates[:, 2]), timeline.spans, time)
    _line(figure, time, mean, "mean of the learners", _ORANGE, width=3, showlegend=True, legend="legend2")
    if timeline.status.training_loss is not None:
        # The curve averages over its bins, so the single steps that the page's tile shows are marked separately.
        figure.add_scatter(
            x=time.range[1:], y=[timeline.status.training_loss], name="last training loss", mode="markers",
            marker={"symbol": "diamond-open", "size": 12, "color": _ORANGE},
            cliponaxis=False, legend="legend2", row=1, col=1,
        )  # fmt: skip
    if timeline.evaluations:
        at, losses = np.transpose(timeline.evaluations)
        figure.add_scatter(
            x=time.place(at),
            y=losses,
            name="global model, evaluated",
            mode="lines+markers",  # a single evaluation would be invisible as a line
            marker={"size": 5, "color": _TEAL},
            line={"color": _TEAL},
            legend="legend2",
            row=1,
            col=1,
        )
    _draw_script_scores(figure, timeline, time)
    return mean


def _draw_script_scores(figure: Figure, timeline: Timeline, time: _TimeAxis) -> None:
    """Plot the held-out losses that the scripts have measured. Those of local models are not one curve."""
    scores = [(at, score) for at, score in timeline.script_scores if score.loss is not None]
    of_global = [(at, score.loss) for at, score in scores if score.model != "local"]
    of_local = [(at, score.loss) for at, score in scores if score.model == "local"]
    for points, name, mode, symbol in (
        (of_global, "held-out, global model", "lines+markers", "circle"),
        (of_local, "held-out, a learner's model", "markers", "triangle-up"),
    ):
        if points:
            at, losses = np.array(points, dtype=float).T
            figure.add_scatter(
                x=time.place(at), y=losses, name=name, mode=mode,
                marker={"size": 7, "symbol": symbol, "color": _VIOLET},
                line={"color": _VIOLET}, cliponaxis=False, legend="legend2", row=1, col=1,
            )  # fmt: skip


def _bridged(values: Numbers, spans: Iterable[StateSpan], time: _TimeAxis) -> Numbers:
    """Interpolate the bins without a merge, but only while some learner is training."""
    if not (known := np.isfinite(values)).any():
        return values
    bridged = np.interp(time.centers, time.centers[known], values[known], left=np.nan, right=np.nan)
    return np.where(known | _is_training(spans, time), bridged, np.nan)


def _is_training(spans: Iterable[StateSpan], time: _TimeAxis) -> NDArray[np.bool_]:
    """Return a boolean mask of the time bins in which at least one of the spans has the state "training"."""
    training = np.reshape([(span.begin, span.end) for span in spans if span.state == "training"], (-1, 2))
    begun, ended = (np.searchsorted(np.sort(time.place(edges)), time.centers) for edges in training.T)
    return np.asarray(begun > ended)


def _draw_faults(
    figure: Figure, timeline: Timeline, time: _TimeAxis, rows: dict[int, int], loss: Numbers, size: float
) -> None:
    """Mark each fault on its learner's row and on the loss curve. In a chaos test, mark only the injected faults."""
    faults = [one for one in timeline.incidents if one.is_fault]
    faults = [one for one in faults if one.what is IncidentKind.INJECTED] or faults
    at = time.place([one.at for one in faults])
    texts = [label_of(one) for one in faults]
    marks = {"mode": "markers", "hovertemplate": "%{text}<extra></extra>", "showlegend": False}
    marker = {"symbol": "x", "size": 9 if len(faults) < _MANY_FAULTS else 4}
    known = np.isfinite(loss)
    if known.any():
        latest = np.maximum(np.searchsorted(time.centers[known], at) - 1, 0)
        figure.add_scatter(x=at, y=loss[known][latest], text=texts, marker=marker, row=1, col=1, **marks)
    places = [rows.get(one.learner_id) if one.learner_id is not None else None for one in faults]
    figure.add_scatter(x=at, y=places, text=texts, marker={**marker, "size": size}, row=2, col=1, **marks)
    _add_legend_entry(figure, "fault", mode="markers", marker={"symbol": "x", "size": 9})
    if len(faults) <= _MAX_LABELS:
        _label_faults(figure, faults, time)


def _label_faults(figure: Figure, faults: list[Incident], time: _TimeAxis) -> None:
    """Name each fault in the loss chart, next to a vertical line. Consecutive labels are at different heights."""
    for index, fault in enumerate(faults):
        at = float(time.place(fault.at))
        is_near_end = at > 0.85 * time.range[1]
        figure.add_vline(x=at, line={"color": _GREY, "width": 1, "dash": "dot"}, row=1, col=1)
        figure.add_annotation(
            text=label_of(fault), name="fault", x=at, xref="x", xanchor="right" if is_near_end else "left", y=1,
            yref="y domain", yanchor="top", yshift=-_LABEL_HEIGHT * (index % _LABEL_ROWS), showarrow=False,
            font={"size": 14},
        )  # fmt: skip


def _add_legend_entry(figure: Figure, name: str, **style: Any) -> None:
    figure.add_scatter(x=[None], y=[None], name=name, showlegend=True, legend="legend2", row=1, col=1, **style)


def details(timeline: Timeline) -> list[Figure]:
    """Plot tokens, learning rate, synchronization interval, staleness and bandwidth."""
    time = _TimeAxis(timeline)
    at = _merges(timeline, "at")
    tokens = _small_figure("Tokens", time)
    colors = {"merged": _TEAL, "pending": _STATES["recovering"][1], "lost": _STATES["dead"][1]}
    if timeline.tokens.undone:
        colors["undone"] = _STATES["away"][1]
    for name, color in colors.items():
        # Show the totals at the edges of the bins, so that the chart ends at the figures above it.
        totals = [getattr(merge.tokens, name) for merge in timeline.merges] + [getattr(timeline.tokens, name)]
        values = np.interp(time.edges, [*at, timeline.end], totals, left=0)
        _line(tokens, time, values, name, color, width=0, stackgroup="all", showlegend=True)
    tokens.update_traces(x0=0)
    interval = _small_figure("Steps between merges of a fragment", time)
    _line(interval, time, _bridged(time.mean(at, _merges(timeline, "sync_every")), timeline.spans, time), "H", _TEAL)
    staleness = _small_figure("Staleness: steps until a learner applies a merge", time)
    _line(
        staleness, time, _bridged(time.mean(at, _merges(timeline, "staleness")), timeline.spans, time), "steps", _TEAL
    )
    network = _small_figure("Syncer bandwidth (bytes/s)", time)
    for name, color in (("received", _TEAL), ("sent", _ORANGE)):
        num_bytes = np.interp(time.edges, at, _merges(timeline, f"bytes_{name}"), left=0)
        _line(network, time, np.diff(num_bytes) / np.diff(time.edges), name, color, showlegend=True)
    return [tokens, *_learning_rate(timeline, time), interval, staleness, network]


def _learning_rate(timeline: Timeline, time: _TimeAxis) -> list[Figure]:
    """Plot the range of the merged learners' rates, unless the tape has none."""
    lowest, highest = _merges(timeline, "learning_rates").T
    if not np.isfinite(highest).any():
        return []
    figure = _small_figure("Learning rate", time)
    for rates, name, color in ((lowest, "lowest", _ORANGE), (highest, "highest", _TEAL)):
        values = _bridged(time.mean(_merges(timeline, "at"), rates), timeline.spans, time)
        _line(figure, time, values, name, color, showlegend=True)
    figure.update_yaxes(tickformat=".1e")
    return [figure]


def _merges(timeline: Timeline, name: str) -> Numbers:
    return np.array([getattr(merge, name) for merge in timeline.merges], dtype=float)


def _small_figure(title: str, time: _TimeAxis) -> Figure:
    figure = make_subplots(subplot_titles=(title,))
    _style(figure, 170, time)
    figure.update_yaxes(rangemode="tozero")
    return figure


def _style(figure: Figure, height: float, time: _TimeAxis, num_rows: int = 1) -> None:
    """Apply the layout shared by all charts. Text and grid colors are set in the page's CSS instead."""
    figure.update_layout(
        height=height + _TOP + _BOTTOM, margin={"l": 52, "r": 8, "t": _TOP, "b": _BOTTOM}, barmode="overlay",
        paper_bgcolor="rgba(0,0,0,0)", plot_bgcolor="rgba(0,0,0,0)", showlegend=True,
        font={"family": "Inter, system-ui, sans-serif", "size": 12},
        legend={"orientation": "h", "x": 1, "xanchor": "right", "y": 1, "yanchor": "bottom"},
    )  # fmt: skip
    figure.update_annotations(x=0, xanchor="left", yshift=8, font={"size": 15})
    figure.update_xaxes(range=time.range, showgrid=False, zeroline=False)
    figure.update_yaxes(exponentformat="SI")
    figure.update_xaxes(title=f"Time ({time.unit})", row=num_rows, col=1)


def _line(
    figure: Figure,
    time: _TimeAxis,
    values: Numbers,
    name: str,
    color: str,
    *,
    width: float = 2,
    row: int = 1,
    **style: Any,
) -> None:
    figure.add_scatter(
        **time.x, y=values.astype(np.float32), name=name, mode="lines", line={"color": color, "width": width},
        row=row, col=1, **{"showlegend": False, **style},
    )  # fmt: skip
