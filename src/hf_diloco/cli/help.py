"""Formats ``--help`` as plain text in sections, because Rich's tables truncate long option names at 80 columns."""

import copy
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

COMMAND_GROUPS = {
    "Train (the core)": ("launch", "syncer", "join"),
    "Prepare": ("plan", "doctor", "token"),
    "Watch and manage a run": ("status", "report", "export", "stop", "branch", "evict", "reset"),
    "Run under a cluster scheduler": ("guard", "shard"),
    "Tools for experiments (training needs none of them)": ("simulate", "chaos", "replay"),
}
# The options that a first run needs. For these commands, only --help-all shows the others.
COMMON_OPTIONS = {
    "launch": (
        "num_learners", "gpus_per_learner", "accelerate_config", "run_dir", "resume", "restart", "epochs", "module",
        "listen", "eval_every", "mirror",
    ),
    "syncer": (
        "run_dir", "listen", "advertise", "expected_learners", "total_steps", "total_tokens", "preset", "eval_every",
        "mirror", "report_to",
    ),
    "plan": (
        "num_learners", "job_steps", "step_seconds", "gradient_accumulation_steps", "per_device_train_batch_size",
        "lora_rank", "muon", "line_mbit", "download_mbps", "syncer_line_mbit", "syncer_memory_gb", "syncer_cores",
        "spot", "price_per_gb", "details",
    ),
    "chaos": (
        "num_learners", "minutes", "every_seconds", "kinds", "seed", "compare", "step_seconds", "accelerate_config",
        "run_dir", "module", "preset",
    ),
}  # fmt: skip
_SHOWS_ALL = "hf_diloco.help_all"  # a key of the context's `meta`


class GroupedCommands(TyperGroup):
    """The top-level command, which lists the others by task."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write a section for each group of commands."""
        width = max(map(len, self.commands))
        for title, names in COMMAND_GROUPS.items():
            if rows := [(name.ljust(width), self.commands[name].short_help) for name in names if name in self.commands]:
                with formatter.section(title):
                    formatter.write_dl(rows)


class SectionedCommand(TyperCommand):
    """A command whose help starts with its most common options."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the options in sections, and leave out the uncommon ones unless all were requested."""
        # The internal name of --help depends on the release of Click.
        params = {"help" if "--help" in param.opts else param.name: param for param in self.get_params(ctx)}
        sections: dict[str, list[Any]] = {"Arguments": [], "Options": []}
        if common := COMMON_OPTIONS.get(self.name or ""):
            sections["Options"] = [params.pop(name) for name in (*common, "help", "help_all")]
        for param in params.values():
            if param.param_type_name == "argument":
                sections["Arguments"].append(param)
            elif not common or ctx.meta.get(_SHOWS_ALL):
                title = getattr(param, "rich_help_panel", None) or ("More options" if common else "Options")
                sections.setdefault(title, []).append(param)
        for title, listed in sections.items():
            if records := [record for param in listed if (record := _help_record(param, ctx))]:
                with formatter.section(title):
                    formatter.write_dl(records, col_max=26)


def shown_flags(param: Any) -> list[str]:
    """Return an option's first flag and its short form. Its other spellings are accepted, but not shown."""
    first, *others = param.opts
    return [first, *(flag for flag in others if not (flag.startswith("--") and first.startswith("--")))]


def _help_record(param: Any, ctx: Any) -> Any:
    shown = copy.copy(param)
    shown.opts = shown_flags(param)
    return shown.get_help_record(ctx)


def show_all_options(ctx: typer.Context, is_wanted: bool) -> None:
    """Handle ``--help-all``."""
    if is_wanted:
        ctx.meta[_SHOWS_ALL] = True
        typer.echo(ctx.get_help())
        raise typer.Exit
