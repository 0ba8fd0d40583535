"""Reads a summary of Adam's second moments from all ranks, and writes one back."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial

import torch
from torch import Tensor

from hf_diloco.algorithm.gradient_scale import GradientConditions
from hf_diloco.algorithm.optimizer_summary import OptimizerSummary, SummaryLayout
from hf_diloco.core.device_copies import Download
from hf_diloco.learner.model.adam_state import (
    AdamGroup,
    LocalMoment,
    is_zero_state_in_memory,
    local_moment,
    zero_moment,
)
from hf_diloco.learner.model.gathering import Gathering
from hf_diloco.learner.model.snapshots import Snapshot
from hf_diloco.learner.model.stored import Stored
from hf_diloco.learner.model.zero import is_zero

_CPU = torch.device("cpu")


class _Sums:
    """What the tensors on one device contribute to a summary. It is one vector, so that contributions can be added.

    Attributes:
        axes: The sums along each axis, by tensor.
        counts: For each tensor, the number of replicas, and the sums of their step counts and bias corrections.
    """

    def __init__(self, layout: SummaryLayout, device: torch.device) -> None:
        self.values = torch.zeros(layout.num_values + 3 * len(layout.shapes), dtype=torch.float32, device=device)
        self.axes = layout.by_tensor(self.values[: layout.num_values])
        self.counts = dict(zip(layout.shapes, self.values[layout.num_values :].view(-1, 3), strict=True))


class SecondMoments:
    """The second moments of the parameters that Adam trains. All ranks must make the same calls in the same order.

    Args:
        tensors: The trainable parameters.
        groups: The parameter groups that Adam trains.
        gathering: The ranks of the learner.
    """

    def __init__(self, tensors: Mapping[str, Stored], groups: Sequence[AdamGroup], gathering: Gathering) -> None:
        self._gathering = gathering
        self._groups = groups
        self._finders: dict[str, Callable[[], LocalMoment | None]] = {}
        self._readers: dict[str, set[int]] = {}
        group_of = {id(tensor): group for group in groups for tensor in group.options["params"]}
        for name, stored in tensors.items():
            tensor = stored.tensor
            if id(tensor) in group_of:
                self._finders[name] = partial(local_moment, stored, group_of[id(tensor)])
                self._readers[name] = set(stored.shipped)
            elif groups and is_zero(tensor) and is_zero_state_in_memory(tensor) and not getattr(tensor, "use_muon", 0):
                self._finders[name] = partial(zero_moment, stored, groups[0].optimizer)
                self._readers[name] = set(range(gathering.size))
        self.layout = SummaryLayout({name: tensors[name].shape for name in self._finders})

    def _moments(self) -> Iterator[tuple[str, LocalMoment]]:
        # Small tensors keep plain moments, but a summary of only those would end the warm-up of all.
        if any(group.is_quantized for group in self._groups):
            return
        for name in self.layout.shapes:
            if (moment := self._finders[name]()) is not None:
                yield name, moment

    def start_reading(self, conditions: GradientConditions) -> Callable[[], OptimizerSummary]:
        """Start to summarize the moments, without waiting for the device or another rank.

        The optimizer may step as soon as this returns. Rank 0 must call the result once, and the others must not.
        """
        gathering = self._gathering
        tag = gathering.new_tag()
        senders = sorted({rank for ranks in self._readers.values() for rank in ranks} - {0})
        downloads = [Download(sums.values) for sums in self._local_sums()]

        def own_sums() -> _Sums:
            total = _Sums(self.layout, _CPU)
            for download in downloads:
                total.values.add_(download.result())
            return total

        def finish() -> OptimizerSummary:
            total = own_sums()
            received = torch.empty_like(total.values)
            for rank in senders:
                gathering.receive(received, rank, tag)
                total.values.add_(received)
            return self._summarize(total, conditions)

        if gathering.rank in senders:
            gathering.send(Snapshot(lambda: own_sums().values), tag)
        return finish

    @torch.no_grad()
    def _local_sums(self) -> list[_Sums]:
        by_device: dict[torch.device, _Sums] = {}

        def sums_beside(tensor: Tensor) -> _Sums:
            if tensor.device not in by_device:
                by_device[tensor.device] = _Sums(self.layout, tensor.device)
            return by_device[tensor.device]

        for name, moment in self._moments():
            if self._gathering.rank not in self._readers[name]:
                continue
            for block in moment.blocks:
                block.sum_into(sums_beside(block.values).axes[name])

                # Each replica is counted by the rank that has its first value.
                if not any(block.starts):
                    step = torch.as_tensor(moment.state["step"]).float().reshape(())
                    counts = torch.stack([torch.ones_like(step), step, 1 - moment.beta2**step])
                    sums_beside(step).counts[name].copy_(counts)
        return list(by_device.values())

    def _summarize(self, total: _Sums, conditions: GradientConditions) -> OptimizerSummary:
        num_steps = 0
        for name, axes in total.axes.items():
            num_replicas, steps, bias_corrections = total.counts[name].tolist()
            if steps > 0:
                num_steps = max(num_steps, round(steps / num_replicas))
                for axis in axes:
                    axis.div_(bias_corrections)
        return OptimizerSummary.of_sums(self.layout, total.values[: self.layout.num_values], num_steps, conditions)

    @torch.no_grad()
    def clear(self) -> None:
        """Set Adam's whole state to zero. This happens in place, because ZeRO keeps views of it."""
        for moment in {id(moment.state): moment for _, moment in self._moments()}.values():
            moment.clear()

    @torch.no_grad()
    def prepend(self, summary: OptimizerSummary, scale: float, num_own_steps: int) -> None:
        """Change the state as if the steps of ``summary``, times ``scale``, had preceded the optimizer's own steps.

        A parameter that has had no gradient on either side keeps its own state.
        """
        profiles = summary.profiles()
        profiles_on = cache(lambda device: self.layout.by_tensor(profiles.to(device)))
        means = dict(zip(self.layout.shapes, summary.means.tolist(), strict=True))
        for name, moment in self._moments():
            if not means[name]:
                continue
            beta2 = float(moment.beta2)
            weight = (1 - beta2**summary.num_steps) * beta2**num_own_steps
            for block in moment.blocks:
                block.add_estimate_(profiles_on(block.values.device)[name], weight * scale * means[name])
            moment.set_step(summary.num_steps + num_own_steps)
