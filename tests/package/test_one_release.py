"""Tests that only `storage/migrations/` knows of earlier releases and formats."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.fast

SOURCE = Path(__file__).parents[2] / "src" / "hf_diloco"
MIGRATIONS = SOURCE / "storage" / "migrations"
MENTION = re.compile(
    r"""
    legacy
    | \b(earlier|older|old|previous|former|first)\s+(release|format|build)s?\b
    | \b(earlier|older)\s+tapes\b
    | \b(releases?|hf-diloco)\s+((before|since|until|up\s+to)\s+)?0\.\d
    | \b(before|since|until)\s+0\.\d+\.\d
    | \bformats?\s+\d
    """,
    re.IGNORECASE | re.VERBOSE,
)
# These are NumPy's names.
EXCEPTIONS = ("get_state(legacy=False)",)


def mentions_in(text: str) -> list[str]:
    for exception in EXCEPTIONS:
        text = text.replace(exception, "")
    return [found[0] for found in MENTION.finditer(text)]


def test_only_migrations_mention_earlier_releases():
    found = {path: mentions_in(path.read_text(encoding="utf-8")) for path in SOURCE.rglob("*.py")}
    assert any(mentions for path, mentions in found.items() if MIGRATIONS in path.parents), "the pattern matches"
    outside = {
        str(path.relative_to(SOURCE)): mentions
        for path, mentions in found.items()
        if mentions and MIGRATIONS not in path.parents
    }
    assert not outside, "Convert the record in storage/migrations/, and describe only what holds today."
