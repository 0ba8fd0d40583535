"""Formats Markdown tables, and writes them into the manual."""

import re
from pathlib import Path


def markdown(rows: list[dict[str, str]]) -> str:
    if not rows:
        return ""
    lines = [list(rows[0]), ["---"] + ["--:"] * (len(rows[0]) - 1), *(row.values() for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def update_page(rendered: dict[str, str], path: Path) -> None:
    """Replace the given tables in a Markdown file."""
    marked = re.compile(rf"<!-- table: ({'|'.join(rendered)}) -->\n(\|.*\n)*")
    page = marked.sub(lambda at: f"<!-- table: {at[1]} -->\n{rendered[at[1]]}\n", path.read_text("utf-8"))
    path.write_text(page, "utf-8")
