"""Reads and writes per-fragment checkpoint files. All syncer shards use the same format."""

from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.shard_messages import FragmentInfo
from hf_diloco.storage.checkpoint import load_tensors, read_meta
from hf_diloco.storage.files import exists
from hf_diloco.storage.global_model.state import GlobalState, SavedFragment

INCOMING = "incoming"  # directory of fragment files that are not part of a checkpoint yet


class RemoteFragment(NamedTuple):
    """The coordinator's checkpoint entry for a fragment owned by another shard."""

    info: FragmentInfo
    path: Path | None = None  # a local copy of its file, if there is one


def group_name(fragment_index: int) -> str:
    """Return the name under which a fragment's tensors are stored in a checkpoint."""
    return f"fragment-{fragment_index:04d}"


def fragment_path(directory: Path, fragment_index: int) -> Path:
    """Return the path of a fragment's file."""
    return directory / f"{group_name(fragment_index)}.safetensors"


def owned_groups(state: GlobalState, written: dict[int, FragmentInfo]) -> Generator[tuple[str, Mapping[str, Tensor]]]:
    """Yield the name and tensors of each fragment on this shard, and store its metadata in ``written``.

    The tensors are not copied, so merges of the yielded fragment are blocked until the generator advances or is closed.
    """
    for index in state.owned:
        with state.gate.reading(index):
            written[index] = state.info(index)
            tensors = state.live_tensors(index)
            if tensors["value"].equal(tensors["published"]):  # true at the start and end, when learners are waiting
                del tensors["value"]
            yield group_name(index), tensors


def read_fragment(path: Path, info: FragmentInfo) -> SavedFragment:
    """Memory-map a fragment's file."""
    tensors = load_tensors(path)
    tensors.setdefault("value", tensors["published"])
    return SavedFragment(info.version, info.digest, info.merged, tensors)


def write_initial(directory: Path, fragment_index: int, value: Tensor) -> None:
    """Write the initial parameters of a fragment owned by another shard."""
    path = fragment_path(directory, fragment_index)
    try:
        directory.mkdir(exist_ok=True)
        path.unlink(missing_ok=True)  # a leftover may be hard-linked into a checkpoint
        save_file({"published": value}, path, metadata={"format": "pt"})
    except (OSError, SafetensorError) as error:
        raise DiLoCoError(f"{path} could not be written: {error}. Free disk space and restart the syncer.") from error


def stored_fragments(checkpoint: Path | None, wanted: Mapping[int, FragmentInfo]) -> dict[int, Path]:
    """Find the fragment files in a coordinator checkpoint that match the ``wanted`` versions."""
    if checkpoint is None or not wanted:
        return {}
    try:
        stored = msgspec.convert(read_meta(checkpoint)["fragments"], list[FragmentInfo], str_keys=True)
    except DiLoCoError:
        return {}
    paths = {index: fragment_path(checkpoint, index) for index in wanted}
    return {index: path for index, path in paths.items() if stored[index].has_value_of(wanted[index]) and exists(path)}


def is_complete(path: Path, meta: Mapping[str, Any]) -> bool:
    """Return whether every fragment has a file in the checkpoint and a digest in ``meta``."""
    return all(
        described.get("digest") and exists(fragment_path(path, index))
        for index, described in enumerate(meta["fragments"])
    )
