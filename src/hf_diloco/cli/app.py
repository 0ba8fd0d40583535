"""The commands of ``hf-diloco``."""

from __future__ import annotations

import importlib
from typing import Annotated, Any

import typer

import hf_diloco

# By the name of its module. One argument after the script's name belongs to the script, even if it is called --help.
_ENDS_WITH_SCRIPT = {"context_settings": {"allow_interspersed_args": False}}
COMMANDS: dict[str, dict[str, Any]] = {
    "launch": {"no_args_is_help": True, **_ENDS_WITH_SCRIPT},
    "plan": {"no_args_is_help": True},
    "syncer": {"no_args_is_help": True},
    "status": {"no_args_is_help": True},
    "report": {"no_args_is_help": True},
    "doctor": {},
    "replay": {"no_args_is_help": True},
    "export": {"no_args_is_help": True},
    "simulate": {},
    "chaos": _ENDS_WITH_SCRIPT,
    "guard": {"no_args_is_help": True, **_ENDS_WITH_SCRIPT},
}


def make_app(*names: str) -> typer.Typer:
    """With these commands, or all: what the others need takes longer to import than most commands to do."""
    app = typer.Typer(
        name="hf-diloco",
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_about)
    for name in names or COMMANDS:
        app.command(**COMMANDS[name])(getattr(importlib.import_module(f"hf_diloco.cli.{name}"), name))
    return app


def _show_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"hf-diloco {hf_diloco.__version__}")
        raise typer.Exit


def _about(
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Training that survives its hardware: Decoupled DiLoCo for Transformers and Accelerate.

    Learners train without waiting for each other; a syncer on a CPU merges what they have learned, one fragment of
    the model at a time. Exit codes: 0 done, 1 the run failed, 2 wrong use.
    """
