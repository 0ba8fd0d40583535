"""Command-line options shared by several commands, including an option for each `SyncerConfig` field."""

import dataclasses
import functools
import inspect
import os
import typing
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from hf_diloco.cli.factories import import_factory
from hf_diloco.cli.help import show_all_options
from hf_diloco.config import TRANSPORT_VARIABLE, choose_transport
from hf_diloco.core.factories import factory_names
from hf_diloco.core.settings import ACCEPT_AUTO, AUTO, SyncerConfig, shown_default, without_auto
from hf_diloco.launcher.config_file import job_defaults, resolve_defaults, run_settings
from hf_diloco.launcher.job_options import NAMES, JobOptions

Command = Callable[..., None]

# Sections of --help.
LEARNERS = "Learner processes"
NETWORK = "Network"
MONITORING = "Monitoring"
_SYNCHRONIZATION = "Synchronization"
_PANELS = {
    LEARNERS: ("nproc_per_learner", "max_restarts", "shutdown_seconds"),
    NETWORK: ("wire_format", "link_timeout_seconds", "listen", "advertise", "transport"),
    MONITORING: ("eval_every", "report_to", "metrics_port"),
    "Start and end of training": (
        "expected_learners",
        "start_timeout_seconds",
        "total_steps",
        "total_tokens",
        "recipe_learners",
        "recipe_batch_size",
        "lr_scale",
        "num_shards",
        "finish_wait_seconds",
        "linger_seconds",
        "max_skipped_fraction",
        "max_quarantined",
    ),
    "Syncer checkpoints": (
        "checkpoint_every_seconds",
        "keep_checkpoints",
        "save_every",
        "rollback_window_seconds",
        "mirror",
        "mirror_every_seconds",
    ),
}
_NAMES = {**NAMES, "line_gbits": ("bandwidth_gbps", "line_gbits")}
_DEFAULT_TO_NUM_LEARNERS = ("expected_learners", "num_shards")  # in commands that start the learners


def job_option(name: str, *flags: str, **changes: Any) -> Any:
    """Return the option for a field of `JobOptions`. ``changes`` adapt it to one command."""
    metadata = JobOptions.__dataclass_fields__[name].metadata
    return typer.Option(*(flags or _flags_of(name)), **{"rich_help_panel": _panel_of(name), **metadata, **changes})


def rollback_option(*aliases: str, note: str) -> Any:
    """Return the `--rollback-to` option. ``note`` is the part of its help that is specific to one command."""
    text = f"Roll back to the checkpoint of this step and discard later progress. {note}"
    return typer.Option("--rollback-to", *aliases, metavar="STEP", min=0, help=text)


def _flags_of(name: str) -> list[str]:
    return [f"--{one.replace('_', '-')}" for one in _NAMES.get(name, ())]


def _panel_of(name: str) -> str | None:
    return next((title for title, names in _PANELS.items() if name in names), None)


Script = Annotated[
    str, typer.Argument(metavar="SCRIPT", help="Training script, module (with -m), or command such as `trl sft`.")
]
OptionalScript = Annotated[
    str | None,
    typer.Argument(metavar="[SCRIPT]", help="Training script, module (with -m), or command such as `trl sft`."),
]
ScriptArgs = Annotated[list[str] | None, typer.Argument(metavar="ARGS", help="Arguments passed to SCRIPT.")]
Module = Annotated[bool, typer.Option("--module", "-m", help="Run SCRIPT as a module, like `python -m`.")]
NoAttach = Annotated[
    bool,
    typer.Option("--no-attach", help="Do not attach to the script's Trainer or loop.", rich_help_panel=LEARNERS),
]
Weights = Annotated[
    str | None,
    typer.Option(metavar="DIGEST", help="Which checkpoint of STEP, if it has several. The summary gives this."),
]
SkipData = Annotated[
    bool, typer.Option("--skip-data", help="With --rollback-to, never train on the data of the undone steps again.")
]
RunDir = Annotated[Path | None, job_option("run_dir")]


def read_job_file(ctx: typer.Context, value: Any) -> Any:
    """Load option defaults from the `diloco_config` sections of the config files."""
    paths = [Path(path) for path in (value if isinstance(value, list | tuple) else [value]) if path]
    if ctx.command.name == "join":
        ctx.default_map = resolve_defaults(paths, os.environ)
    elif ctx.command.name == "syncer":  # the other variables are settings of learners
        ctx.default_map = resolve_defaults(paths, {TRANSPORT_VARIABLE: os.environ.get(TRANSPORT_VARIABLE, "")})
    elif ctx.command.name != "launch":  # `Run` resolves the defaults of `launch`
        ctx.default_map = run_settings(job_defaults(paths))
    return value


def config_file_option(text: str) -> Any:
    """Return the `--accelerate-config` option, which is processed before all other options."""
    return typer.Option(
        metavar="FILE",
        exists=True,
        dir_okay=False,
        show_default=False,
        is_eager=True,
        callback=read_job_file,
        help=f"{text} A diloco_config section in it supplies defaults for other options.",
    )


AccelerateConfig = Annotated[
    list[Path] | None,
    config_file_option(
        "Accelerate config file for the learners. Repeat it to give each learner its own; the last file applies "
        "to the remaining learners.",
    ),
]


def script_command(script: str, script_args: list[str] | None, module: bool) -> list[str]:
    """Return the training command as the user typed it."""
    return [*(["-m"] if module else []), script, *(script_args or [])]


def with_settings(command: Command) -> Command:
    """Add a CLI option for each `SyncerConfig` field, and pass the specified values to the command as `settings`."""

    @functools.wraps(command)
    def for_new_run(settings: dict[str, Any], **others: Any) -> None:
        command(settings=without_auto(settings), **others)

    return with_resumable_settings(for_new_run)


def with_resumable_settings(command: Command) -> Command:
    """Add the options of `with_settings`, but also pass on the value "auto", which resets a stored setting."""

    @functools.wraps(command)
    def with_imports(settings: dict[str, Any], **others: Any) -> None:
        for setting, name in factory_names(settings).items():
            import_factory(setting, name)
        command(settings=settings, **others)

    return with_flags(SyncerConfig, "settings", _SYNCHRONIZATION)(with_imports)


def with_job_options(command: Command) -> Command:
    """Add a CLI option for each `JobOptions` field, and pass the specified values to the command as `job`."""
    hints = typing.get_type_hints(JobOptions)
    annotations = {name: Annotated[hint | None, job_option(name)] for name, hint in hints.items()}
    return _with_group(command, "job", annotations, position=2)  # after SCRIPT and ARGS


def with_transport(command: Command) -> Command:
    """Add the `--transport` option, which sets `HF_DILOCO_TRANSPORT` for this process and its children."""

    @functools.wraps(command)
    def with_selection(transport: str | None, **others: Any) -> None:
        choose_transport(transport)
        if transport:
            os.environ[TRANSPORT_VARIABLE] = transport
        command(**others)

    return _with_options(with_selection, {"transport": Annotated[str | None, job_option("transport")]})


def with_full_help(command: Command) -> Command:
    """Add the `--help-all` option."""

    @functools.wraps(command)
    def without_flag(help_all: bool | None, **others: Any) -> None:
        command(**others)

    option = typer.Option("--help-all", is_eager=True, callback=show_all_options, help="Show all options and exit.")
    return _with_options(without_flag, {"help_all": Annotated[bool | None, option]})


def with_flags(config: type, argument: str, panel: str, kind: type | None = None) -> Callable[[Command], Command]:
    """Add a CLI option for each field of a dataclass, and pass the specified values to the command as a dict.

    Args:
        config: The dataclass. Each field has a `help` entry in its metadata.
        argument: The command's argument that receives the dict.
        panel: The default section of `--help`.
        kind: The type of all options, if it differs from the fields' types.
    """
    hints = typing.get_type_hints(config)

    def add(command: Command) -> Command:
        starts_learners = {"num_learners", "script"} <= inspect.signature(command).parameters.keys()
        annotations = {
            field.name: Annotated[
                (kind or hints[field.name]) | None, _option(field, hints[field.name], panel, starts_learners)
            ]
            for field in dataclasses.fields(config)
        }
        return _with_group(command, argument, annotations)

    return add


def _with_group(command: Command, argument: str, annotations: dict[str, Any], position: int | None = None) -> Command:
    """Add options at ``position`` (by default, last), and pass their specified values as the dict ``argument``."""

    @functools.wraps(command)
    def wrapped(**given: Any) -> None:
        values = {name: given.pop(name) for name in annotations}
        command(**given, **{argument: {name: value for name, value in values.items() if value is not None}})

    return _with_options(wrapped, annotations, replaced=argument, position=position)


def _with_options(
    command: Command, annotations: dict[str, Any], *, replaced: str | None = None, position: int | None = None
) -> Command:
    """Override a command's signature so that Typer exposes more options, and not the parameter ``replaced``."""
    own = [item for item in inspect.signature(command, eval_str=True).parameters.values() if item.name != replaced]
    flags = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)
        for name, annotation in annotations.items()
    ]
    index = len(own) if position is None else position
    parameters = [item.replace(kind=inspect.Parameter.KEYWORD_ONLY) for item in (*own[:index], *flags, *own[index:])]
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    command.__annotations__ = {item.name: item.annotation for item in parameters}
    return command


def _option(field: dataclasses.Field[Any], hint: Any, panel: str, starts_learners: bool) -> Any:
    text = field.metadata["help"]
    default = _shown(shown_default(field.name) if field.name in ACCEPT_AUTO else field.default)
    if starts_learners and field.name in _DEFAULT_TO_NUM_LEARNERS:
        text = text.partition(" Default:")[0]
        default = "--num-learners"
    names = _flags_of(field.name)
    parsing = _number_or_auto(hint) if field.name in ACCEPT_AUTO else {}
    return typer.Option(
        *names, help=text, show_default=default, rich_help_panel=_panel_of(field.name) or panel, **parsing
    )


def _number_or_auto(hint: Any) -> dict[str, Any]:
    """Return the arguments that make a numeric option accept "auto"."""
    kind = (typing.get_args(hint) or [hint])[0]
    if kind is str:
        return {}

    def parse(text: str) -> Any:
        try:
            return AUTO if text == AUTO else kind(text)
        except ValueError:
            raise typer.BadParameter(f"{text!r} is not a valid {kind.__name__}. Pass a number, or auto.") from None

    parse.__name__ = kind.__name__  # shown in --help
    return {"parser": parse}


def _shown(default: Any) -> str | bool:
    """Format a default value for `--help`. Return ``False`` to hide a default of ``None``."""
    if default is None:
        return False
    return ":".join(map(str, default if isinstance(default, tuple) else [default])).lower()
