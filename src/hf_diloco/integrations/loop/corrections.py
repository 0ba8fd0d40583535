"""Keeps the corrections that a loop makes to its weights after a step, as clipping, pruning and textual inversion do.

Merges do not preserve a bound or a mask. But the final global parameters arrive within the last step, so the script
then corrects those. The result reaches the syncer as an amendment. See :mod:`hf_diloco.syncer.learners.amendments`.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import torch
from torch import Tensor

from hf_diloco.core.device_copies import Download
from hf_diloco.core.module_hooks import uncopied
from hf_diloco.core.packing import is_finite
from hf_diloco.errors import IncompleteResultError, UnsupportedError
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.saving.last_edits import LastEdits
from hf_diloco.integrations.shared.saving.weight_edits import is_edit
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.stash import Backup
from hf_diloco.learner.model.stored import is_plain, local_shard

_EARLY_STEPS = (2, 3)  # the first step of a warm-up changes nothing
_PROBE_EVERY = 10  # steps, because a bound may be reached late. A probe reads the weights twice.
_CHECK_ORDER_EVERY = 100  # steps, after which the early steps are probed again
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}  # by size in bytes


class Corrections:
    """Compares the weights after some steps with those at the next batch, without waiting for a GPU.

    Only rank 0 compares. Once it has found a change, the syncer waits for :meth:`amend` at the end of the run.

    Attributes:
        has_loaded_weights: Whether the script has loaded weights since its last step, such as its best ones.
    """

    def __init__(self, member: Membership) -> None:
        self.has_loaded_weights = False
        self._member = member
        self._is_leader = isinstance(member.learner, Leader)
        self._edits = LastEdits(member)
        self._probe: tuple[int, Tensor] | None = None  # a step, and the checksums after it
        self._pending: list[tuple[int, Download]] = []
        self._corrected_steps: set[int] = set()
        # A script may call `state_dict` or `load_state_dict` on any of these.
        self.modules: list[Any] = [member.parameters.model, *member.parameters.model.children()]
        self._handles = [uncopied(one.register_load_state_dict_post_hook(self._after_load)) for one in self.modules]

    @property
    def follow_each_step(self) -> bool:
        """Whether the script has changed its weights after both early steps."""
        return self._corrected_steps.issuperset(_EARLY_STEPS)

    def after_step(self, number: int) -> None:
        """Record the weights with which the script continues after this process's step ``number``."""
        self._probe = None
        self.has_loaded_weights = False
        if not self._is_leader or self._member.has_ended:
            return
        if number in _EARLY_STEPS or (number % _PROBE_EVERY == 0 and not self._corrected_steps):
            self._probe = number, _checksums(self._member)

    def compare(self) -> None:
        """Compare the weights with the recorded ones. Call this before the next step or merge changes them."""
        if not self._is_leader or self._member.has_ended:
            return
        if self._probe is not None:
            (number, checksums), self._probe = self._probe, None
            self._pending.append((number, Download(_checksums(self._member).ne(checksums).any())))
        while self._pending and self._pending[0][1].is_ready():
            number, has_changed = self._pending.pop(0)
            if has_changed.result():
                self._corrected_steps.add(number)
                self._edits.expect()

    @contextmanager
    def keeping_loaded_weights(self) -> Iterator[None]:
        """Restore weights that the script has loaded after a block in which merges may change them."""
        member = self._member
        if not self.has_loaded_weights or member.has_ended:
            yield
            return
        with closing(Backup(member.parameters.run_tensors)) as backup:
            backup.take()
            yield
            if not member.holds_global:
                backup.restore()

    def is_amendment_due(self) -> bool:
        """Return whether the syncer waits for :meth:`amend`. Call this on all ranks."""
        return any(self._member.data.gather(self._edits.are_expected and self._member.holds_global))

    def amend(self) -> None:
        """Accept the script's correction of the final model, and upload it if it is due. Call this on all ranks.

        Raises:
            IncompleteResultError: The syncer has not saved it, and no guard can fail the learner later.
        """
        member = self._member
        if any(member.data.gather(self.has_loaded_weights)):
            return
        checksums = member.parameters.checksums()
        own_names = {name for name, _ in checksums.items() - member.learner.checksums.items()}
        names = sorted(set().union(*member.data.gather(own_names)))
        if not names:
            return
        values = member.parameters.read_whole(names)
        is_correction = any(member.data.gather(self.follow_each_step)) or self._are_edits(names, values)
        if not all(member.data.gather(is_correction and all(map(is_finite, values.values())))):
            return
        member.learner.checksums = checksums
        member.has_edited_final_model = True
        if self.is_amendment_due():
            self._edits.upload(values)
        if self._edits.must_raise:
            raise IncompleteResultError(
                f"RUN_DIR/model may lack what the loop has changed in {names[0]!r} after its last step. Load that "
                "model and make the same change."
            )

    def close(self) -> None:
        """Remove the hooks, and cancel the amendment."""
        for handle in self._handles:
            handle.remove()
        self.cancel()

    def cancel(self) -> None:
        """Tell a syncer that is still waiting that there is no amendment."""
        self._edits.cancel()

    def _after_load(self, *_: object) -> None:
        self.has_loaded_weights = True

    def _are_edits(self, names: list[str], values: dict[str, Tensor]) -> bool:
        """Return whether the values derive from the global ones, as a moving average or a best model does not."""
        verdicts = []
        with self._member.learner.published():
            for name in names:
                before = self._member.parameters.read_whole({name})  # only on rank 0
                verdicts += [is_edit(value, values[name]) for value in before.values()]
        return all(verdicts)


class EarlyCorrections:
    """Refuses corrections between ``optimizer.step()`` and ``DiLoCo.step``, which the final model would replace.

    The only learner of a run sends them with its last step. Call the methods on all ranks.
    """

    def __init__(self, member: Membership) -> None:
        self._member = member
        self._before: Tensor | None = None
        self._changes: list[Download] = []

    def after_optimizer_step(self, number: int) -> None:
        """Record the weights that the optimizer has left in this process's step ``number``."""
        if number % _CHECK_ORDER_EVERY in _EARLY_STEPS:
            self._before = _checksums(self._member)

    def before_synchronizing(self) -> None:
        """Compare the weights with the recorded ones. The result is read a step later, when a GPU has it.

        Raises:
            UnsupportedError: The script has changed them in consecutive steps.
        """
        member = self._member
        if self._before is not None:
            self._changes.append(Download(_checksums(member).ne(self._before).any()))
            self._before = None
        elif len(self._changes) >= len(_EARLY_STEPS):
            changes, self._changes = self._changes, []
            if any(member.data.gather(all(change.result() for change in changes))) and member.has_peers():
                raise UnsupportedError(
                    "The loop changes the weights between optimizer.step() and diloco.step(). The last diloco.step() "
                    "loads the global model, which would lack that change. Move it after diloco.step(), and resume "
                    "the run."
                )


def _checksums(member: Membership) -> Tensor:
    # A tensor's version misses writes through `.data`, and a sum of floats would round small changes away.
    shards = map(local_shard, member.parameters.trainable.values())
    bits = [one.detach().view(_INTEGERS[one.element_size()]) for one in shards if is_plain(one)]
    sums = [one.sum(dtype=one.dtype).to(bits[0].device, torch.int64) for one in bits]
    return torch.stack(sums) if sums else torch.zeros(1)
