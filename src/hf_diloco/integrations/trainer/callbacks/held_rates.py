"""Keeps a learning rate that a callback has set for a step while the learner holds the count at that step."""

from typing import Any

from hf_diloco.integrations.shared.schedules import has_set_rate


class HeldRates:
    """Trainer's scheduler overwrites such a rate after each batch, and the callback is not called to set it again."""

    def __init__(self) -> None:
        self._rates: list[tuple[dict[str, Any], float]] = []  # with their parameter groups

    def record(self, optimizer: Any, scheduler: Any) -> None:
        """Note the rates that are not the scheduler's, before the first optimizer step of the script's step."""
        # Comparing a rate that is a tensor would wait for its device.
        rates = [(group, group["lr"]) for group in optimizer.param_groups if isinstance(group.get("lr"), int | float)]
        self._rates = [(group, rate) for group, rate in rates if not has_set_rate(scheduler, rate)]

    def restore(self) -> None:
        """Set those rates again, before each further optimizer step."""
        for group, rate in self._rates:
            group["lr"] = rate
