"""Rebuilds the global weights that a learner has evaluated, from an earlier checkpoint and the journal.

The merges go on while a learner evaluates, so no regular checkpoint has those weights. The result is a checkpoint in
``evaluated/`` whose accounts, data and buffers are those of its weights, so a run can also roll back to it or branch
from it. The journal has no outer momentum, so that is taken from the latest checkpoint.
"""

import logging
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from torch import Tensor

from hf_diloco.algorithm.codec import digest
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.protocol.shard_messages import FragmentInfo
from hf_diloco.storage import events
from hf_diloco.storage.catalog.catalog import checkpoint_of, source_of
from hf_diloco.storage.checkpoint import open_checkpoint, save_checkpoint
from hf_diloco.storage.evaluated import add_evaluated, stored_in, stored_weights
from hf_diloco.storage.files import NotWrittenError
from hf_diloco.storage.fragment_files import INCOMING, group_name
from hf_diloco.storage.global_model.auxiliary import AuxiliaryState
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.journal import after_merges, journal_entry
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import History, SavedRun, with_auxiliary
from hf_diloco.syncer.history.continuation import between

logger = logging.getLogger(__name__)


def rebuild_evaluated(latest: Path, weights: WeightsId) -> None:
    """Give weights a checkpoint of their own, if they have none and the journal leads to them.

    Raises:
        NotWrittenError: The checkpoint cannot be written.
    """
    directory = RunDirectory(latest.parents[1], create=False)
    stored = stored_in(directory)
    source = source_of(weights, stored)
    if source is None or checkpoint_of(weights, stored) is not None:
        return
    scratch = directory.path / INCOMING
    try:
        earlier, later = (SavedRun.from_checkpoint(open_checkpoint(path)) for path in (source.path, latest))
        _write(earlier, later, weights, scratch)
        for rebuilt in stored_weights(scratch):
            add_evaluated(directory, rebuilt)
    except NotWrittenError:
        raise
    except DiLoCoError as error:
        logger.warning("[syncer] The weights of an evaluation cannot be rebuilt. %s", error)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def _write(earlier: SavedRun, later: SavedRun, weights: WeightsId, target: Path) -> None:
    if earlier.run_spec.layout.fingerprint != later.run_spec.layout.fingerprint:
        raise DiLoCoError("The script has unfrozen parameters since.")
    directory, steps = later.directory, weights.fragment_steps
    history = earlier.history(directory.tape)
    merges = [one for one in history.merges if one.version.outer_step <= steps[one.fragment_index]]
    lacking: list[list[events.Round]] = [[] for _ in steps]  # by fragment
    for merge in merges:
        if not earlier.includes(merge):
            lacking[merge.fragment_index].append(merge)
    infos = [_info_after(earlier.info(index), of_fragment) for index, of_fragment in enumerate(lacking)]
    if WeightsId.of_fragments(steps, [info.digest for info in infos]).digest != weights.digest:
        raise DiLoCoError("The run has lost some of their merges.")

    auxiliary = _auxiliary_at(min(steps), earlier, history)
    # The learner may have changed these already, in which case only it has the evaluated model.
    auxiliary.announce(later.facts.changed_at.keys() & auxiliary.tensors.keys())
    differing = [index for index, info in enumerate(infos) if info.digest != later.info(index).digest]

    def groups() -> Iterator[tuple[str, Mapping[str, Tensor]]]:
        if auxiliary.changed:
            yield "changed", auxiliary.changed
        for index in differing:
            start = earlier.fragment(index).tensors["published"]
            published, _ = after_merges(directory.journal, start, lacking[index])
            if digest(published) != infos[index].digest:
                raise DiLoCoError(f"{earlier.checkpoint.path} or its journal is damaged or incomplete.")
            outer_state = {name: value for name, value in later.fragment(index).tensors.items() if name != "value"}
            yield group_name(index), outer_state | {"published": published}

    rebuilt = between(earlier, later, directory.tape, merges)
    meta = with_auxiliary(rebuilt.meta, auxiliary) | {"fragments": infos, "is_rebuilt": True}
    unchanged = {group_name(index): later.checkpoint.path for index in range(len(steps)) if index not in differing}
    unchanged["constants"] = earlier.checkpoint.path
    save_checkpoint(target, rebuilt.facts.outer_step, groups(), meta, later.checkpoint.files, unchanged=unchanged)


def _auxiliary_at(outer_step: int, earlier: SavedRun, history: History) -> AuxiliaryState:
    """Return the state that changes without gradients, without the effect of later steps."""
    model = InitialModel()
    states = [one for one in history.states if one.outer_step <= outer_step]
    earlier.restore_auxiliary(model, replace(history, states=states), earlier.directory.journal)
    return model.auxiliary


def _info_after(info: FragmentInfo, merges: Sequence[events.Round]) -> FragmentInfo:
    for merge in merges:
        result = journal_entry(merge).result
        info = FragmentInfo(result.version, result.digest, {**info.merged, **result.merged})
    return info
