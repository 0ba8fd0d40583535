"""The commands of ``hf-diloco``."""

import importlib
from typing import Annotated, Any

import typer

import hf_diloco
from hf_diloco.cli.help import COMMON_OPTIONS, GroupedCommands, SectionedCommand
from hf_diloco.errors import ConfigError
from hf_diloco.limits import check_limits
from hf_diloco.systems import check_command


class _Command(SectionedCommand):
    """A command whose errors name settings by their flags."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except Exception as error:
            # Recent releases of Typer have a private copy of Click, so its NoSuchOption cannot be imported.
            option = getattr(error, "option_name", None)
            flags = {flag for param in self.params for flag in param.opts}
            if option is not None and option not in flags:
                from hf_diloco.cli.guesses import advise_on_option

                if advice := advise_on_option(self.name or "", option, flags):
                    ctx.fail(f"No such option: {option}. {advice}")
            raise

    def invoke(self, ctx: Any) -> Any:
        check_command(self.name or "")
        try:
            check_limits(ctx.params)
            return super().invoke(ctx)
        except ConfigError as error:
            flags = {param.name or "": param.opts[0] for param in self.params if param.opts[0].startswith("--")}
            error.args = (error.render(flags),)
            raise


class _AddressCommand(_Command):
    """A command that accepts options both before and after the address. Arguments after the script are not parsed."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        valued = [param for param in self.get_params(ctx) if not getattr(param, "is_flag", True)]
        takes_value = {name for param in valued for name in param.opts}

        def next_argument(index: int) -> int:
            while index < len(args) and args[index].startswith("-"):
                index += 2 if args[index] in takes_value else 1
            return index

        first = next_argument(0)
        second = next_argument(first + 1)
        reordered = args[:first] + args[first + 1 : second] + args[first : first + 1] + args[second:]
        return super().parse_args(ctx, reordered)


# Each command lives in the module of its name.
COMMANDS = (
    "launch", "join", "plan", "syncer", "token", "shard", "status", "stop", "evict", "reset", "branch", "report",
    "doctor", "replay", "export", "simulate", "chaos", "guard",
)  # fmt: skip
_NEED_NO_ARGUMENTS = ("doctor", "simulate", "chaos")
_END_WITH_SCRIPT = ("launch", "syncer", "join", "chaos", "guard")  # All arguments after it are its own, even --help.
_SET_TRANSPORT = ("join", "syncer", "shard", "doctor", "replay", "chaos")  # `launch` passes the option to `Run`


def make_app(*names: str) -> typer.Typer:
    """Build the app with the named commands, or all by default. Omitted commands are not imported."""
    app = typer.Typer(
        name="hf-diloco",
        cls=GroupedCommands,
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 200},
    )
    app.callback()(_about)
    for name in names or COMMANDS:
        command = getattr(importlib.import_module(f"hf_diloco.cli.commands.{name}"), name)
        if name in (*COMMON_OPTIONS, *_SET_TRANSPORT):
            from hf_diloco.cli.options import with_full_help, with_transport  # keeps `guard` lightweight

            command = with_full_help(command) if name in COMMON_OPTIONS else command
            command = with_transport(command) if name in _SET_TRANSPORT else command
        app.command(
            cls=_AddressCommand if name == "join" else _Command,
            short_help=(command.__doc__ or "").partition("\n")[0],
            no_args_is_help=name not in _NEED_NO_ARGUMENTS,
            context_settings={"allow_interspersed_args": name not in _END_WITH_SCRIPT},
        )(command)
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
    """Fault-tolerant, low-bandwidth training for Transformers and Accelerate with Decoupled DiLoCo.

    Learners train asynchronously. A syncer on a CPU merges their updates, one fragment of the model at a time.

    Commands exit with 0 on success, 1 after a failure or an early stop, 2 for an invalid option, and 78 if restarting a
    learner would not help.
    """
