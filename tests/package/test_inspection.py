"""Tests that no further module of the integrations inspects the user's program."""

import re
from pathlib import Path

import pytest

from hf_diloco import integrations

pytestmark = pytest.mark.fast

FOLDER = Path(integrations.__file__).parent
# By subject, the names that inspect it, and the modules that may use them.
PLACES = {
    "frames": (
        r"_getframe|currentframe|inspect\.stack|f_locals|f_globals",
        {"shared/setup/script_objects.py", "shared/setup/lookahead.py", "standby.py"},
    ),
    "source": (
        r"import ast\b|getsource|linecache",
        {"shared/setup/sources.py", "shared/setup/lookahead.py", "trainer/saving/empty_check.py"},
    ),
    "heap": (r"gc\.get_", {"shared/setup/script_objects.py"}),
    "closures": (r"getclosurevars|__closure__", {"shared/schedules.py"}),
    "autograd": (r"grad_fn|next_functions", set()),
}


@pytest.mark.parametrize("subject", PLACES)
def test_only_known_modules_inspect_the_program(subject):
    pattern, allowed = PLACES[subject]
    paths = (path for path in FOLDER.rglob("*.py") if re.search(pattern, path.read_text(encoding="utf-8")))
    assert {path.relative_to(FOLDER).as_posix() for path in paths} == allowed
