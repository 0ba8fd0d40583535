"""Exports the best model of a finished run whose script ends with that model."""

from dataclasses import dataclass

from torch import Tensor

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.catalog.scores import ScriptScore
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import SavedRun, latest_run, run_at_step
from hf_diloco.storage.status_file import Status
from hf_diloco.storage.uploaded_model import UPLOADED, UploadedModel
from hf_diloco.syncer.export.model_card import add_exact_selection
from hf_diloco.syncer.export.model_directory import export_checkpoint


@dataclass(frozen=True)
class _UploadedRun(SavedRun):
    """A checkpoint whose model is replaced. In an export, auxiliary tensors take precedence over the fragments."""

    uploaded: dict[str, Tensor]

    @property
    def auxiliary_tensors(self) -> dict[str, Tensor]:
        return self._auxiliary("constants") | self.uploaded


def export_selected(directory: RunDirectory, status: Status, score: ScriptScore) -> None:
    """Replace the run's model with that of its selected score. Raise ``DiLoCoError`` if those weights are damaged."""
    saved: SavedRun
    if score.stage == status.uploaded_stage:
        final, files = latest_run(directory), UploadedModel(directory.evaluated / UPLOADED)
        if final is None or files.verify() is None:
            raise DiLoCoError(f"The uploaded best model is missing from {directory.evaluated}.")
        saved = _UploadedRun(final.checkpoint, final.run_spec, final.facts, files.tensors())
    else:
        kept = status.kept_models[score.stage]
        saved = run_at_step(directory, kept.named_step, kept.digest)
    export_checkpoint(saved, directory.model)
    add_exact_selection(directory.model, score)
