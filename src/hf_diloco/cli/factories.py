"""Imports the outer optimizer and the merge rules that a command's options name."""

import pkgutil
import sys
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.core.factories import is_factory_name, register
from hf_diloco.errors import ConfigError, Setting

OuterOptimizerOption = Annotated[
    str | None, typer.Option(metavar="MODULE:FUNCTION", help="The run's custom outer optimizer, if it has one.")
]
MergeOption = Annotated[
    list[str] | None,
    typer.Option(metavar="MODULE:FUNCTION", help="The run's custom merge rule, if it has one. May be repeated."),
]


def import_factory(setting: str, name: str) -> None:
    """Import and register "module:function", also searching the working directory. Raise ``ConfigError`` on failure."""
    if not is_factory_name(name):
        raise ConfigError(Setting(setting, name), " must have the form module:function.")
    if str(Path.cwd()) not in sys.path:
        sys.path.append(str(Path.cwd()))
    try:
        factory = pkgutil.resolve_name(name)
    except (Exception, SystemExit) as error:  # a training script may parse the command line when it is imported
        raise ConfigError(
            Setting(setting, name),
            f" cannot be imported ({type(error).__name__}: {error}). Name a function in a module that is installed or "
            "in the working directory, without `.py`.",
        ) from error
    if not callable(factory):
        raise ConfigError(Setting(setting, name), f" is a {type(factory).__name__}. Name a function or a class.")
    register(name, factory)


def import_factories(outer_optimizer: str | None, merge: list[str] | None) -> None:
    """Import the values of `OuterOptimizerOption` and `MergeOption`."""
    if outer_optimizer:
        import_factory("outer_optimizer", outer_optimizer)
    for name in merge or ():
        import_factory("merge", name)
