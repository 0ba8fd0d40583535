"""Arguments that several commands have: one flag for each field of SyncerConfig, and what starts a run here."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import typing
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from hf_diloco.core.settings import SyncerConfig

Command = Callable[..., None]

_PANEL = "Settings of the run (told to each learner that joins)"

Script = Annotated[Path, typer.Argument(metavar="SCRIPT", exists=True, dir_okay=False, help="The training script.")]
ScriptArgs = Annotated[
    list[str] | None, typer.Argument(metavar="[SCRIPT ARGS]...", help="Given to the script untouched.")
]
RunDir = Annotated[
    Path | None,
    typer.Option(metavar="DIR", show_default="runs/<date-time>", help="Where the run's files and logs go."),
]
Advertise = Annotated[
    str | None,
    typer.Option(
        metavar="HOST[:PORT]",
        show_default="found out",
        help="Where learners on other machines reach the syncer: for the command that they are told to join by.",
    ),
]
ReportTo = Annotated[
    str | None,
    typer.Option(
        metavar="NAME,...",
        show_default=False,
        help="Log the run as a whole to trackers: tensorboard (in DIR), wandb, mlflow, ...: all that accelerate knows.",
    ),
]
MetricsPort = Annotated[
    int | None,
    typer.Option(
        metavar="PORT",
        min=1,
        max=65535,
        show_default=False,
        help="Port for Prometheus, at the syncer's address (examples/grafana.json is a dashboard).",
    ),
]
AccelerateConfig = Annotated[
    list[Path] | None,
    typer.Option(
        metavar="FILE",
        exists=True,
        dir_okay=False,
        show_default=False,
        help="How each learner is started: a file of `accelerate config` (examples/configs/). Given several times, "
        "the first is for learner 0, the second for learner 1, and so on; the last also for those after it. "
        "Default: one process each, on a GPU or on the CPU.",
    ),
]


def with_settings(command: Command) -> Command:
    """``command`` with a flag for each setting; it gets those that were given as its argument ``settings``."""
    return with_flags(SyncerConfig, "settings", _PANEL)(command)


def with_flags(config: type, argument: str, panel: str, kind: type | None = None) -> Callable[[Command], Command]:
    """Give a command a flag for each field of a dataclass; it gets those that were given as a dict.

    Args:
        config: the dataclass; its fields have a ``help``.
        argument: the command's, that the dict is for.
        panel: where ``--help`` shows them.
        kind: of all values, if it is not that of the field.
    """
    hints = typing.get_type_hints(config)

    def add(command: Command) -> Command:
        own = [item for item in inspect.signature(command, eval_str=True).parameters.values() if item.name != argument]
        flags = [
            inspect.Parameter(
                field.name,
                inspect.Parameter.KEYWORD_ONLY,
                default=None,
                annotation=Annotated[
                    (kind or hints[field.name]) | None,
                    typer.Option(
                        help=field.metadata["help"],
                        show_default=_shown(field.default),
                        rich_help_panel=panel,
                    ),
                ],
            )
            for field in dataclasses.fields(config)
        ]

        @functools.wraps(command)
        def wrapped(**given: Any) -> None:
            values = {flag.name: given.pop(flag.name) for flag in flags}
            command(**given, **{argument: {name: value for name, value in values.items() if value is not None}})

        parameters = [item.replace(kind=inspect.Parameter.KEYWORD_ONLY) for item in own] + flags
        wrapped.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        wrapped.__annotations__ = {item.name: item.annotation for item in parameters}
        return wrapped

    return add


def _shown(default: Any) -> str | bool:
    """As one would write it on the command line; False: not at all."""
    return (
        False if default is None else ":".join(map(str, default if isinstance(default, tuple) else [default])).lower()
    )


def as_flags(settings: Mapping[str, Any]) -> list[str]:
    """The command line that gives these settings again."""
    return [word for name, value in settings.items() for word in (f"--{name.replace('_', '-')}", str(value))]
