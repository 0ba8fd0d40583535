"""Implements the ``hf-diloco export`` command."""

import re
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.cli.options import Weights
from hf_diloco.cli.remote import RunOrAddress, TokenFile, fetch, remote_run
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.remote.requests import Export

_MODEL_SUFFIXES = (".json", ".jinja", ".md", ".model", ".safetensors", ".txt")
_MODEL_DIRECTORY = re.compile(r"(\w+_)?\d+_[A-Z]\w+|additional_chat_templates")  # such as 1_Pooling


def export(
    run_dir: RunOrAddress,
    out: Annotated[Path, typer.Argument(metavar="OUT", help="Directory to write the model to.")],
    checkpoint: Annotated[
        int | None,
        typer.Option(metavar="STEP", min=0, help="Step of a checkpoint. Default: the newest merged model."),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Replace an earlier export in OUT.")] = False,
    weights: Weights = None,
    token_file: TokenFile = None,
) -> None:
    """Export the global model of a run in fp32, ready for `from_pretrained`. A PEFT run exports its adapter.

    If the newest merges cannot be read, the command writes the model from before them, and fails. A download
    from HOST:PORT continues after a broken link, and when you repeat the command.
    """
    if weights is not None and checkpoint is None:
        raise ConfigError("--weights requires --checkpoint.")
    if out.exists() and not out.is_dir():
        raise ConfigError(f"{out} is a file. Specify a directory.")
    if remote := remote_run(run_dir, token_file):
        _check_replaceable(out, force)
        fetch(remote, lambda ticket: Export(ticket, checkpoint, weights), out)
        return
    directory = RunDirectory(run_dir, create=False)
    if directory.has_only_result:
        raise DiLoCoError(f"The run has ended, and its checkpoints were deleted. Copy its model from {directory.model}")
    _check_outside(directory, out)
    _check_replaceable(out, force)

    from hf_diloco.storage.rollback import stored_scale
    from hf_diloco.storage.saved_run import latest_run, run_at_step
    from hf_diloco.syncer.export.model_card import add_selection
    from hf_diloco.syncer.export.model_directory import export_checkpoint
    from hf_diloco.syncer.export.newest import export_newest

    # A restarted syncer deletes its downloads, so flushing one would only compete with the journal for the disk.
    is_durable = not _is_download(directory, out)
    found = latest_run(directory) if checkpoint is None else run_at_step(directory, checkpoint, weights)
    if found is None and not directory.has_run:
        raise ConfigError(f"{directory.path} is not a run directory: it has no event tape ({directory.tape.name}).")
    if found is None:
        raise DiLoCoError(
            f"The run directory {directory.path} holds no checkpoint yet. The syncer writes the first one when a "
            "learner has joined."
        )
    if checkpoint is None:
        outer_step, notice, lack = export_newest(directory, found, out, is_durable=is_durable)
        step = found.facts.scale.step(outer_step)
    else:
        notice = export_checkpoint(found, out, is_durable=is_durable)
        step, lack = stored_scale(directory).step(found.facts.outer_step), None
        add_selection(out, directory.load_status(), step, weights)
    if notice:
        typer.echo(f"Warning: {notice}", err=True)
    typer.echo(f"Exported the model at step {step} to {out}")
    if lack:
        raise DiLoCoError(f"{lack} The export holds the earlier merges. To ask for a checkpoint, pass --checkpoint.")


def _is_download(directory: RunDirectory, out: Path) -> bool:
    return out.resolve().parent == directory.downloads.resolve()


def _check_outside(directory: RunDirectory, out: Path) -> None:
    target = out.resolve()
    own = target == directory.model.resolve() or _is_download(directory, out)
    if not own and (target == directory.path or target in directory.path.parents or directory.path in target.parents):
        raise ConfigError(f"{out} overlaps the run directory {directory.path}. Choose another directory.")


def _check_replaceable(out: Path, force: bool) -> None:
    """Raise an error if overwriting the output directory would delete anything other than an exported model."""
    if not out.is_dir() or not any(out.iterdir()):
        return
    if not force:
        raise ConfigError(f"{out} is not empty. Choose another directory, or pass --force to replace an export.")
    foreign = [str(path.relative_to(out)) for path in out.rglob("*") if not _belongs_to_model(path)]
    if foreign or not (out / "README.md").exists() or "hf-diloco" not in (out / "README.md").read_text():
        what = f"holds {sorted(foreign)[0]}" if foreign else "was not written by hf-diloco"
        raise ConfigError(f"{out} {what}: --force replaces exported models only. Choose another directory.")


def _belongs_to_model(path: Path) -> bool:
    return bool(_MODEL_DIRECTORY.fullmatch(path.name)) if path.is_dir() else path.suffix in _MODEL_SUFFIXES
