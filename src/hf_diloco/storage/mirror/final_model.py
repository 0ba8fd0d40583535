"""Uploads a finished run's model to ``model/``, the only directory of a mirror that may also hold a user's files."""

from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.files import checksum_of
from hf_diloco.storage.mirror.store import Manifest, Store


def inherit_model(manifest: Manifest, previous: Manifest | None) -> Manifest:
    """Add what the previous manifest knows of ``model/``. Its model stays valid while the parameters are the same."""
    if previous is None:
        return manifest
    return replace(
        manifest,
        model=previous.model if _tensor_files(previous) == _tensor_files(manifest) else {},
        owned_model_files=sorted({*previous.owned_model_files, *previous.model}),
    )


def _tensor_files(manifest: Manifest) -> dict[str, str]:
    return {name: checksum for name, checksum in manifest.files.items() if name.endswith(".safetensors")}


def upload_model(store: Store, source: Path, manifest: Manifest, commit: Callable[[Manifest], None]) -> None:
    """Upload the files in ``source`` that the mirror lacks, and delete those of the run's earlier model.

    Args:
        store: The mirror.
        source: The exported model. Files that the user has moved away since their upload stay in the mirror.
        manifest: The newest manifest.
        commit: Writes a new manifest.

    Raises:
        DiLoCoError: A request failed, or a file that no manifest names would be overwritten.
    """
    local = {str(path.relative_to(source)): checksum_of(path) for path in sorted(source.rglob("*")) if path.is_file()}
    sizes = store.sizes("model")
    if foreign := (local.keys() & sizes.keys()) - set(manifest.owned_model_files):
        raise DiLoCoError(
            f"{store.url}/model/{min(foreign)} exists, and no manifest of this run names it. Move it away, and start "
            "the syncer again to upload the model."
        )
    lacking = [
        name
        for name, checksum in local.items()
        if manifest.model.get(name) != checksum or sizes.get(name) != (source / name).stat().st_size
    ]
    if not lacking:
        return
    # Named before they are written, so that the files of an interrupted upload are not taken for the user's.
    owned = {*manifest.owned_model_files, *local}
    commit(replace(manifest, owned_model_files=sorted(owned)))
    for name in lacking:
        store.write(f"model/{name}", source / name)
    model = manifest.model | local
    for name in sorted((owned & sizes.keys()) - model.keys()):
        store.delete(f"model/{name}")
    commit(replace(manifest, model=model, owned_model_files=sorted(model)))
