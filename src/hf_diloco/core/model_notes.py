"""Extra metadata needed to export a model, in addition to its weights and configuration.

The first learner uploads the metadata with the model's files. It is stored in checkpoints but is not exported.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

import msgspec

from hf_diloco.errors import MessageError

NOTES_FILE = "hf-diloco.json"
TORCH_SAVE_ENDINGS = (".bin", ".pt", ".pth")
WEIGHT_ENDINGS = (".safetensors", ".safetensors.index.json", ".bin.index.json", ".pkl", *TORCH_SAVE_ENDINGS)
_RELATIVE_PATH = re.compile(r"\w[^/\\\0]*(/\w[^/\\\0]*)*")


@dataclass(frozen=True, kw_only=True)
class ModelPart:
    """A submodule whose weights are saved in a separate directory."""

    directory: str = ""  # relative to the model's directory
    prefix: str = ""  # of the submodule's tensor names, including the final dot
    is_pretrained: bool = True  # a config.json in the directory is a Transformers configuration
    adapter_names: Mapping[str, str] | None = None  # name in the adapter's file -> name in the submodule
    weights_name: str | None = None  # name of the weight file, if it differs from the Transformers or PEFT default
    metadata: Mapping[str, str] = field(default_factory=dict)  # for the header of the weight file
    scales: Mapping[str, float] = field(default_factory=dict)  # name in the weight file -> factor for its values
    notice: str | None = None  # for the user, if the part does not load in the usual way


@dataclass(frozen=True, kw_only=True)
class ModelNotes:
    """Export metadata from the learner that uploaded the initial parameters."""

    base_model: str | None = None  # the Hub model that training started from
    adapter_names: Mapping[str, str] | None = None  # of a PEFT model: name in the adapter's file -> name in memory
    parts: tuple[ModelPart, ...] = ()  # of a Sentence Transformers or diffusers model, or of several models
    paths: Mapping[str, str] = field(default_factory=dict)  # of files in subdirectories: name in the run -> path

    def to_bytes(self) -> bytes:
        """Serialize the metadata as JSON, for storage in :data:`NOTES_FILE`."""
        return msgspec.json.encode(self)

    @classmethod
    def of(cls, files: Mapping[str, bytes]) -> ModelNotes:
        """Parse the metadata from :data:`NOTES_FILE` in ``files``, or return the defaults if the file is missing.

        Raises:
            MessageError: The metadata is malformed or contains a path outside the model's directory.
        """
        if NOTES_FILE not in files:
            return cls()
        try:
            values = msgspec.json.decode(files[NOTES_FILE])
            notes = msgspec.convert(values, cls)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise MessageError(f"{NOTES_FILE} is invalid: {error}") from error
        if missing := {"base_model", "adapter_names"} - values.keys():
            raise MessageError(f"{NOTES_FILE} has no field {min(missing)!r}")
        in_parts = [path for part in notes.parts for path in (part.directory, part.weights_name) if path]
        for path in (*notes.paths.values(), *in_parts):
            if not _RELATIVE_PATH.fullmatch(path):
                raise MessageError(f"{NOTES_FILE} names {path[:80]!r}, which is not inside the model's directory")
        return notes
