"""Draws the change in loss against the size of the model, for docs/quality.md."""

from __future__ import annotations

import math
import statistics

import numpy as np

_WIDTH, _HEIGHT = 480, 220
_LEFT, _RIGHT, _TOP, _BOTTOM = 60, 460, 35, 175
_MARGIN = 30  # between the ends of the horizontal axis and the outer sizes


def size_plot(changes: dict[int, list[float]]) -> str:
    """Return an SVG image of relative changes by size, with a dot for each seed and a line through their means."""
    percents = [0.0, *(100 * change for of_size in changes.values() for change in of_size)]
    lowest, highest = math.floor(min(percents)), max(math.ceil(max(percents)), 1)

    def x(size: int) -> float:
        return round(
            np.interp(math.log(size), np.log([min(changes), max(changes)]), [_LEFT + _MARGIN, _RIGHT - _MARGIN]), 1
        )

    def y(change: float) -> float:
        return round(np.interp(100 * change, [lowest, highest], [_BOTTOM, _TOP]), 1)

    parts = [
        f'<rect width="{_WIDTH}" height="{_HEIGHT}" fill="white"/>',
        _text(_WIDTH / 2, 18, "Held-out loss of four learners, relative to the baseline"),
        _text(_WIDTH / 2, _HEIGHT - 8, "Parameters in layers"),
    ]
    for percent in range(lowest, highest + 1):
        parts.append(f'<path d="M{_LEFT} {y(percent / 100)}H{_RIGHT}" stroke="{"#ddd" if percent else "#555"}"/>')
        parts.append(_text(_LEFT / 2, y(percent / 100) + 4, f"{percent:+} %"))
    for size, of_size in changes.items():
        parts.append(_text(x(size), _BOTTOM + 18, f"{size:,}"))
        parts += [f'<circle cx="{x(size)}" cy="{y(change)}" r="3" fill="#1f77b4"/>' for change in of_size]
    means = " ".join(f"{x(size)},{y(statistics.mean(of_size))}" for size, of_size in changes.items() if of_size)
    parts.append(f'<polyline points="{means}" fill="none" stroke="#1f77b4"/>')
    start = f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{_HEIGHT}" font-family="sans-serif">'
    return "\n".join([start, *parts, "</svg>\n"])


def _text(x: float, y: float, text: str) -> str:
    return f'<text x="{x}" y="{y}" font-size="12" text-anchor="middle">{text}</text>'
