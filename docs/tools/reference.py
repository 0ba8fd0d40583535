"""Generate the settings, CLI, metrics and API pages from the source. `make docs` runs this script."""

import annotationlib
import dataclasses
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import typer

import hf_diloco
from hf_diloco import DiLoCoPlugin, SyncerConfig, errors
from hf_diloco.cli.app import make_app
from hf_diloco.cli.help import COMMAND_GROUPS, shown_flags
from hf_diloco.core.settings import MAY_CHANGE, PRESETS, shown_default
from hf_diloco.launcher.commands import as_flags
from hf_diloco.protocol.learner.counters import Counters
from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.syncer.monitoring.metrics import METRICS

DOCS = Path(__file__).parents[1]
NOTICE = "<!-- Generated from the source by `make docs`. Do not edit. -->"
_MAX_SIGNATURE_COLUMNS = 100
# Other packages of hf-diloco and its tests use these, but they are not public.
_INTERNAL_MEMBERS = {"RayBackend.supervisor", "SyncerConfig.is_automatic", "SyncerConfig.weight_decay_factor"}
_INTERNAL_ARGUMENTS = ("link", "reporter")
_SECOND_SPELLINGS = {"num_shards"}  # of status keys and metrics
APP: Any = typer.main.get_command(make_app())
SETTINGS = {field.name: field for field in dataclasses.fields(SyncerConfig)}


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(
        "| " + " | ".join(" ".join(cell.split()).replace("|", r"\|").replace("<", "&lt;") for cell in row) + " |"
        for row in [header, ["---"] * len(header), *rows]
    )


def _code(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _settings() -> Iterator[str]:
    flags = {param.name: shown_flags(param) for param in APP.commands["syncer"].params}
    yield "# Settings and defaults"
    yield "## Run settings"
    yield (
        "Pass these to `hf-diloco launch` or `hf-diloco syncer`, or use the fields of `SyncerConfig` in Python. With "
        "`launch`, `--expected-learners` and `--data-shards` default to `--num-learners`. A resumed run keeps its "
        "stored settings. To reset one that can change, pass `auto`, as in `--outer-lr auto` (except for `--mirror`, "
        "`--total-steps` and `--recipe-batch-size`). If the run's preset has that setting, it returns to the preset's "
        "value."
    )
    yield _table(
        ["Flag and field", "Default", "Can change on resume", "Description"],
        (
            [
                _code([*flags[name], name]),
                str(shown_default(name)),
                "yes" * (name in MAY_CHANGE),
                field.metadata["help"],
            ]
            for name, field in SETTINGS.items()
        ),
    )
    yield "## Presets"
    yield _table(
        ["Preset", "Settings"], ([f"`{name}`", f"`{' '.join(as_flags(values))}`"] for name, values in PRESETS.items())
    )
    yield "## Learner settings"
    yield "Set the environment variable, or pass the argument to `DiLoCoPlugin`. The argument takes precedence."
    yield _table(
        ["Environment variable", "Argument", "Default", "Description"],
        (
            [f"`HF_DILOCO_{field.name.upper()}`", f"`{field.name}`", str(field.default), field.metadata["help"]]
            for field in dataclasses.fields(DiLoCoPlugin)
        ),
    )
    yield (
        "See also [`HF_DILOCO_DISTRIBUTE_DATA`](data.md#training-without-distribution), "
        "[`HF_DILOCO_OWN_DATA` and `HF_DILOCO_SAME_DATA`](data.md#seed-every-split-and-shuffle), "
        "[`HF_DILOCO_RUN_DATE`](support.md#differences-between-machines), "
        "[`HF_DILOCO_PROXY` and `HF_DILOCO_ADDRESS_FILE`](network.md), "
        "[`HF_DILOCO_SYNCER_SECRET`](network.md#security), "
        "[`HF_DILOCO_LOG_LEVEL`](monitoring.md#logs) and the "
        "[thread settings](internals.md#threads-for-merging-and-compression)."
    )


def _option(param: Any) -> list[str]:
    if param.param_type_name == "argument":
        names = [param.metavar or param.name.upper()]
    else:
        names = [*shown_flags(param), *param.secondary_opts]
    if isinstance(param.show_default, str):
        default = param.show_default
    else:
        default = "" if param.default is None or param.default is False else str(param.default)
    return [_code(names), "required" if param.required else default, param.help or ""]


def _cli() -> Iterator[str]:
    yield "# Command line"
    yield inspect.cleandoc(APP.help)
    yield _table(["Purpose", "Commands"], ([title, _code(names)] for title, names in COMMAND_GROUPS.items()))
    for name, command in APP.commands.items():
        params = [param for param in command.params if not param.hidden]
        yield f"## hf-diloco {name}"
        yield inspect.cleandoc(command.help).replace("\b", "")
        if SETTINGS.keys() <= {param.name for param in params}:
            params = [param for param in params if param.name not in SETTINGS]
            yield "This command also accepts the [run settings](settings.md#run-settings)."
        yield _table(["Argument or option", "Default", "Description"], map(_option, params))


def _metrics() -> Iterator[str]:
    yield "# Metrics"
    yield "## Learner metrics"
    yield "These appear in Trainer's log history and trackers, and in `DiLoCo.metrics()`."
    yield (inspect.getdoc(Counters.metrics) or "").partition("\n\n")[2].replace("``", "`")
    yield (
        "`diloco/bytes_sent` and `diloco/bytes_received` count the payloads of the process. In evaluation logs, "
        "`eval_of_global_model` is 1 for the global model and 0 for the learner's local one."
    )
    yield "## Run metrics"
    yield (
        "`--metrics-port` serves these to Prometheus. `--report-to` logs them as `diloco/NAME`, and those of a learner "
        "as `NAME/learner-ID`."
    )
    metrics = {name: text for name, text in METRICS.items() if name not in _SECOND_SPELLINGS}
    keys = [key for key in Status.__struct_fields__ if key not in _SECOND_SPELLINGS]
    yield _table(["Metric", "Description"], ([f"`hf_diloco_{name}`", text] for name, text in metrics.items()))
    yield "## Status keys"
    yield f"`hf-diloco status --json` and `Run.status()` have these keys: {_code(keys)}."
    yield f"Each entry of `learners` has these: {_code(LearnerStatus.__struct_fields__)}."


def _signature(name: str, function: Any) -> str:
    signature = inspect.signature(function, annotation_format=annotationlib.Format.STRING)
    parts: list[str] = []
    for one in signature.parameters.values():
        if one.kind is one.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        if one.name not in ("self", "cls", *_INTERNAL_ARGUMENTS) and not one.name.startswith("_"):
            stars = {one.VAR_POSITIONAL: "*", one.VAR_KEYWORD: "**"}.get(one.kind, "")
            annotation = "" if one.annotation is one.empty else f": {one.annotation}"
            default = "" if one.default is one.empty else " = " + re.sub(r"<.*>", "...", repr(one.default))
            parts.append(f"{stars}{one.name}{annotation}{default}")
    returns = "" if inspect.isclass(function) else f" -> {signature.return_annotation}"
    arguments = ", ".join(parts)
    if len(name + arguments + returns) > _MAX_SIGNATURE_COLUMNS:
        arguments = "\n" + "".join(f"    {part},\n" for part in parts)
    return f"```text\n{name}({arguments}){returns}\n```"


def _docstring(value: Any) -> str:
    """Convert a Google-style docstring to Markdown."""

    def section(match: re.Match[str]) -> str:
        title, body = match[1], textwrap.dedent(match[2])
        body = re.sub(rf"(?m)^({'|'.join(_INTERNAL_ARGUMENTS)}): .*\n", "", body)
        if not body.strip():
            return ""
        if title in ("Args", "Attributes", "Raises"):
            body = re.sub(r"(?m)^(\S+):", r"- `\1`:", body)
        return f"**{title.replace('Args', 'Arguments')}**\n\n{body}"

    text = re.sub(r":(?:attr|class|func|meth|mod):`~?|(?<!`)``(?!`)", "`", inspect.getdoc(value) or "")
    return re.sub(r"(?m)^(\w+):\n((?:(?:    .*)?\n)+)", section, text + "\n").strip()


def _api() -> Iterator[str]:
    yield "# Python API"
    yield (
        "Import these names from `hf_diloco`. The core is `DiLoCoCallback` for [Trainer](trainer.md), and "
        "`DiLoCoPlugin` and `DiLoCo` for [Accelerate loops](accelerate.md). `Run`, `SyncerConfig` and `RayBackend` "
        "are needed only to [launch from Python](launch.md), for example in a series of experiments."
    )
    yield (
        "Only the names on this page are public, and all other modules may change in any release. "
        "`hf_diloco.storage.tape` and `hf_diloco.storage.events` are public too, for [reading the event tape](tape.md)."
    )
    for name in hf_diloco.__all__:
        value = getattr(hf_diloco, name)
        if not callable(value) or value.__module__ == errors.__name__ or value.__name__ != name:
            continue
        yield f"## {name}"
        is_settings = value in (DiLoCoPlugin, SyncerConfig)
        yield "The arguments are listed under [settings](settings.md)." if is_settings else _signature(name, value)
        yield _docstring(value)
        for member_name in vars(value):
            member = getattr(value, member_name)
            is_documented = (inspect.isroutine(member) or isinstance(member, property)) and member.__doc__
            is_internal = member_name.startswith(("_", "on_")) or f"{name}.{member_name}" in _INTERNAL_MEMBERS
            if is_documented and not is_internal:
                yield f"### {name}.{member_name}"
                if not isinstance(member, property):
                    yield _signature(member_name, member)
                yield _docstring(member)
    yield "## Errors and warnings"
    yield "These are defined in `hf_diloco.errors`."
    kinds = [kind for kind in vars(errors).values() if inspect.isclass(kind) and issubclass(kind, Exception)]
    yield _table(
        ["Class", "Base classes", "Description"],
        ([_code([kind.__name__]), _code(base.__name__ for base in kind.__bases__), _docstring(kind)] for kind in kinds),
    )


if __name__ == "__main__":
    for page, blocks in {"settings": _settings(), "cli": _cli(), "metrics": _metrics(), "api": _api()}.items():
        title, *body = blocks
        (DOCS / f"{page}.md").write_text("\n\n".join([title, NOTICE, *body]) + "\n", encoding="utf-8")
