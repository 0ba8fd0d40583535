"""Errors and notices for scripts that train without joining the run."""

from typing import Any, NoReturn

from hf_diloco.integrations.shared.setup import lookahead
from hf_diloco.processes import lifecycle
from hf_diloco.processes.output import NOTICE_PREFIX
from hf_diloco.processes.target import NO_ATTACH, NOT_ATTACHABLE
from hf_diloco.processes.terminal import show

RECIPE = """\
Train with Accelerate, one optimizer (with parameter groups for several models) and a prepared dataloader:

    from accelerate import Accelerator

    accelerator = Accelerator()
    model, optimizer, dataloader = accelerator.prepare(model, optimizer, dataloader)
    for epoch in range(3):
        for batch in dataloader:
            accelerator.backward(compute_loss(model, batch))
            optimizer.step()
            optimizer.zero_grad()

Then launch with `--epochs 3`."""

CHOOSE_STAGE = "To choose the stage that joins the run, pass `--attach loop` or `--attach trainer`."
_EARLIER_STAGE = f"this training stage is not synchronized, because the script may join the run later. {CHOOSE_STAGE}"

_notices: set[str] = set()


def say(text: str) -> None:
    """Print a message to stderr with the ``hf-diloco:`` prefix, so that the launcher shows it to the user."""
    show(f"{NOTICE_PREFIX}{text}")


def say_once(text: str) -> None:
    """Print a message to stderr at most once per process."""
    if text not in _notices:
        _notices.add(text)
        say(text)


def reject(reason: str) -> NoReturn:
    """Print an error message and exit with a status code that prevents the launcher from restarting the script."""
    say(reason)
    lifecycle.report_exit_code(NOT_ATTACHABLE)  # torchrun hides the exit code
    raise SystemExit(NOT_ATTACHABLE)


def reject_loop(problem: str) -> NoReturn:
    """Exit with an error that explains how to write a supported training loop."""
    otherwise = f"To keep this stage local, pass `--attach trainer`, or {NO_ATTACH} and join explicitly."
    reject(f"cannot attach to the training loop, because {problem}. {RECIPE} {otherwise}")


def is_training_step(optimizer: Any) -> bool:
    """Return whether any gradient is nonzero, to exclude dummy steps that only initialize the optimizer state."""
    gradients = (one.grad for group in optimizer.param_groups for one in group["params"] if one.grad is not None)
    local_gradients = (one.to_local() if hasattr(one, "to_local") else one for one in gradients)
    return any(one.is_sparse or bool(one.any()) for one in local_gradients)


def is_earlier_stage() -> bool:
    """Return whether the script may join the run later. If so, report that the current training is local only."""
    chosen = lookahead.chosen_stage()
    is_earlier = chosen == "trainer" if chosen else lookahead.joins_later() or lookahead.trains_later()
    if is_earlier:
        announce_earlier_stage()
    return is_earlier


def announce_earlier_stage() -> None:
    """Notify the user that the current training loop runs locally and is not synchronized with other learners."""
    say_once(_EARLIER_STAGE)


def has_earlier_stage() -> bool:
    """Return whether the script has trained without DiLoCo because it was expected to join the run later."""
    return _EARLIER_STAGE in _notices
