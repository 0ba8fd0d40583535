"""Tests that links, paths and names in the documentation exist. `make docs` also checks link anchors."""

import ast
import dataclasses
import functools
import pkgutil
import re
import shlex
from pathlib import Path

import pytest
import typer

from hf_diloco import DiLoCoPlugin, SyncerConfig
from hf_diloco.cli.app import make_app
from hf_diloco.launcher.config_file import job_defaults

pytestmark = pytest.mark.fast

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "src" / "hf_diloco"
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md", *sorted(ROOT.glob("docs/*.md"))]
GUIDES = [ROOT / "src" / "README.md", ROOT / "tests" / "README.md"]
VARIABLES = {f"HF_DILOCO_{field.name.upper()}" for field in dataclasses.fields(DiLoCoPlugin)}


def found(pattern: str) -> list[tuple[Path, str]]:
    matches = [
        (page, match) for page in PAGES + GUIDES for match in re.findall(pattern, page.read_text(encoding="utf-8"))
    ]
    assert matches
    return matches


@functools.cache
def source_strings() -> str:
    """Return the package's string literals, one per line."""
    strings = []
    for path in SOURCE.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.JoinedStr):
                strings.append("".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                strings.append(node.value)
    return "\n".join(strings)


@functools.cache
def commands() -> dict:
    return typer.main.get_command(make_app()).commands


@functools.cache
def options() -> dict[str, dict]:
    return {
        name: {flag: param for param in one.params for flag in (*param.opts, *param.secondary_opts)}
        for name, one in commands().items()
    }


def test_documentation_links_are_valid():
    links = found(r'(?:\]\(|src="|srcset=")(?!https?:)([^)#"]+)')
    assert [(page.name, link) for page, link in links if not (page.parent / link).exists()] == []


def test_readme_links_every_page():
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    assert [page.name for page in PAGES[1:] if f"]({page.relative_to(ROOT)}" not in readme] == []


def test_documented_paths_exist():
    paths = found(r"[` ]((?:benchmarks|docs|examples|src|tests)/[\w./-]*[\w/])") + found(r"`(\w+/[\w/]+\.py)`")
    assert [path for _, path in paths if not (ROOT / path).exists() and not (SOURCE / path).exists()] == []


def test_make_targets_exist():
    makefile = (ROOT / "Makefile").read_text()
    suites = re.search(r"\nSUITES := (.*)", makefile)[1].split()
    assert suites == re.findall(r"\nsuite-([\w-]+):", makefile)
    assert [suite for suite in suites if f"\n| `{suite}` |" not in (ROOT / "tests" / "README.md").read_text()] == []
    assert [suite for _, suite in found(r"SUITE=([a-z-]+)") if suite not in suites] == []
    targets = set(re.findall(r"\n([\w-]+):", makefile))
    assert [target for _, target in found(r"`make ([\w-]+)") if target not in targets] == []


def test_documented_python_names_resolve():
    for _, name in found(r"`(hf_diloco(?:\.\w+)+)"):
        assert pkgutil.resolve_name(name) is not None


def test_documented_flags_exist():
    known = {flag for flags in options().values() for flag in flags}
    for script in (*ROOT.glob("benchmarks/*/*.py"), ROOT / "examples/quickstart.py"):
        known.update(re.findall(r'"(--[\w-]+)"', script.read_text(encoding="utf-8")))
    pretraining = (ROOT / "examples/pretrain_stream.py").read_text(encoding="utf-8")
    known.update(f"--{name}" for name in re.findall(r"(\w+): .* = field\(", pretraining))
    assert [(page.name, flag) for page, flag in found(r"`(--[\w-]+)") if flag not in known] == []


def test_commands_accept_documented_flags():
    for page, call in found(r"`hf-diloco (\w[^`]*)`") + found(r"\nhf-diloco (\w[^\n#]* --[^\n#]*)"):
        name, *words = re.split(r"\S+\.py|\btrl\b|\baccelerate launch| -- ", call)[0].split()
        flags = {word for word in words if word.startswith("--")}
        assert flags <= {"--help", *options()[name]}, f"{page.name}: {call}"


def documented_commands() -> list:
    """Return the calls of hf-diloco in the code blocks of the manual and the examples, and in the help."""
    calls = []
    for page in (*PAGES, *sorted(ROOT.glob("examples/**/README.md"))):
        text = page.read_text(encoding="utf-8").replace("\\\n", " ")
        blocks = re.findall(r"```(?:bash|sh)\n(.*?)```", text, re.DOTALL) + re.findall(r"Example: (.*)", text)
        for call in re.findall(r"(?m)^[^#\n]*?(?<!\S)hf-diloco (\w.*)", "\n".join(blocks)):
            calls.append(pytest.param(page, call, id=f"{page.name}-{call.split()[0]}"))
    assert calls
    return calls


@pytest.mark.parametrize(("page", "call"), documented_commands())
def test_documented_command_parses(page, call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("examples").symlink_to(ROOT / "examples")
    Path("token").touch()
    if job := re.search(r"```yaml\n([^`]*diloco_config:[^`]*)", page.read_text(encoding="utf-8")):
        Path("job.yaml").write_text(job[1], encoding="utf-8")
    name, *words = shlex.split(re.split(r" [|&>]", call)[0], comments=True)
    parsed = commands()[name].make_context(name, words).params
    given = {key: value for key, value in parsed.items() if value is not None}
    if name == "launch":
        given = job_defaults([Path(path) for path in given.get("accelerate_config", ())]) | given
        assert "num_learners" in given
    if name in ("launch", "syncer", "plan", "chaos"):
        settings = {field.name: given[field.name] for field in dataclasses.fields(SyncerConfig) if field.name in given}
        SyncerConfig(**{"expected_learners": given.get("num_learners", 1), **settings})


def test_benchmarks_accept_documented_flags():
    for _, call in found(r"python (benchmarks/\w+/\w+\.py[^`\n#]*)"):
        script, *words = call.partition(" -- ")[0].split()
        source = (ROOT / script).read_text(encoding="utf-8")
        assert [word for word in words if word.startswith("--") and f'"{word}"' not in source] == [], call


def test_documented_environment_variables_exist():
    assert [name for _, name in found(r"HF_DILOCO_\w+") if name not in VARIABLES and name not in source_strings()] == []


def test_every_setting_is_documented():
    page = (ROOT / "docs" / "settings.md").read_text(encoding="utf-8")
    names = [*VARIABLES, *(field.name for field in dataclasses.fields(SyncerConfig))]
    assert [name for name in names if f"`{name}`" not in page] == [], "Run `make docs`."


def test_quoted_messages_exist_in_source():
    cells = re.findall(r"\n\| (`.*?) \|", (ROOT / "docs" / "troubleshooting.md").read_text(encoding="utf-8"))
    messages = [message for cell in cells for message in re.findall(r"`([^`]+)`", cell)]
    assert len(messages) > len(cells) > 0
    patterns = {message: ".+".join(map(re.escape, message.split("..."))) for message in messages}
    assert [text for text, pattern in patterns.items() if not re.search(pattern, source_strings(), re.I)] == []


@pytest.mark.parametrize(
    "fragment",
    [
        "does not match the auth token: it is not this run's syncer",
        "does not accept this learner's token. Each run has its own.",
        "limited by the network",
        "so the run gains less from its machines than it could",
        "transfers take too long",
        "That is too slow to help this run",
        "of the trained examples were also trained by another learner",
        "read only by learner",
        "because learners overlap",
    ],
)
def test_common_problems_are_shown_with_their_messages(fragment):
    assert fragment in source_strings()
    assert fragment in " ".join((ROOT / "docs" / "troubleshooting.md").read_text(encoding="utf-8").split())
