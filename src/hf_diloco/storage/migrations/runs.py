"""Completes a loaded run with what earlier releases kept outside the metadata of its checkpoints."""

from dataclasses import replace

from hf_diloco.algorithm.codec import digest
from hf_diloco.protocol.ancestry import Ancestry, Fork
from hf_diloco.storage.checkpoint import Checkpoint
from hf_diloco.storage.fragment_files import group_name
from hf_diloco.storage.rollback import last_rollback
from hf_diloco.storage.run_directory import RunDirectory


def with_digests(checkpoint: Checkpoint) -> Checkpoint:
    """Hash the fragments of a checkpoint of format 1, which has digests of another kind. This reads its weights."""
    fragments = [
        {**fragment, "digest": fragment["digest"] or digest(checkpoint.load(group_name(index))["published"])}
        for index, fragment in enumerate(checkpoint.meta["fragments"])
    ]
    return replace(checkpoint, meta={**checkpoint.meta, "fragments": fragments})


def with_last_rollback(ancestry: Ancestry, directory: RunDirectory) -> Ancestry:
    """Add the rollback that only the directory recorded before format 4, when checkpoints had no run id either."""
    if ancestry.forks or not (last := last_rollback(directory)).number:
        return ancestry
    return ancestry._replace(forks=(Fork("rollback", ancestry.run_id, last.step, last.number),))
