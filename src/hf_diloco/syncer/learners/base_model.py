"""Takes the pre-trained tensors of a new run from this host's disk or from the Hub, so that no learner uploads them.

Only safetensors files are read, and a tensor is used only if it has the digest of the learner's. A digest always covers
a whole tensor of a file, because a learner could guess unknown weights from the answers about small ranges. Learners
see the warning, so whatever concerns this host's files goes only to the log.
"""

import logging
import os
import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import torch

from hf_diloco.protocol import messages as ms
from hf_diloco.storage.base_model.digests import hash_tensor
from hf_diloco.storage.base_model.files import MAX_SUBFOLDERS, cached_revisions, map_tensors
from hf_diloco.storage.global_model.initialization import MappedPart, MappedTensor
from hf_diloco.syncer.learners.hub_download import DownloadError, FileTooLargeError, HubDownloader, HubFile

logger = logging.getLogger(__name__)

# A shorter upload is worth neither a download nor a warning. The size decides if the speed is unknown.
_SHORT_UPLOAD_SECONDS = 10.0
_SHORT_UPLOAD_BYTES = 25_000_000
_ASSUMED_MBPS = 100
_MIN_PATIENCE_SECONDS = 60.0
_CLEANUP_SECONDS = 2.0
# A file may be this much larger than the upload that it replaces: half of an fp32 file, loaded in bf16, is enough.
_MAX_DOWNLOAD_RATIO = 4
_HEADER_BYTES = 1 << 20


class BaseFetch:
    """Collects the offered tensors in a background thread, for about as long as their upload would take.

    Args:
        offer: The learner's description of its pre-trained tensors.
        seconds_per_byte: The measured speed of its upload. It is None or 0 if the probes were too short to measure it.
    """

    def __init__(self, offer: ms.OfferBase, seconds_per_byte: float | None) -> None:
        self._offer = offer
        self._names = [name.replace("\\", "/") for name in (offer.name, *offer.other_names)]
        self._is_measured = bool(seconds_per_byte)
        self._seconds_per_byte = seconds_per_byte or 8e-6 / _ASSUMED_MBPS
        self._found: dict[ms.BaseTensor, MappedPart] = {}
        self._problem = "the syncer could not load the same weights"
        self._patience_seconds = max(self._seconds_per_byte * _num_bytes(offer.tensors), _MIN_PATIENCE_SECONDS)
        self._started_at = time.monotonic()
        self._hub = HubDownloader()
        self._is_closed = False
        self._thread = threading.Thread(target=self._work, name="hf-diloco base model", daemon=True)
        self._thread.start()

    @property
    def is_over(self) -> bool:
        """Whether the search has ended, or its time is up."""
        return not self._thread.is_alive() or time.monotonic() >= self._started_at + self._patience_seconds

    def result(self) -> tuple[dict[str, MappedTensor], str | None]:
        """End the search. Return the verified tensors by name, and a warning if the rest takes long to upload."""
        is_late = self._thread.is_alive()
        self.close()
        found: dict[str, MappedTensor] = {}
        missing: list[ms.BaseTensor] = []
        for one in self._offer.tensors:
            tensor = found.get(one.name, MappedTensor())
            if one in self._found and one.start == tensor.num_values:
                found[one.name] = MappedTensor((*tensor.parts, self._found[one]))
            else:
                missing.append(one)
        if found:
            logger.info("[syncer] Loaded %d tensors of %s, which need no upload.", len(found), self._offer.name)
        problem = f"loading it took more than {self._patience_seconds:.0f} s" if is_late else self._problem
        return found, self._warning(missing, problem)

    def close(self) -> None:
        """Stop the search, and remove any partial download."""
        self._is_closed = True
        self._hub.cancel()
        self._thread.join(_CLEANUP_SECONDS)

    def _is_long(self, num_bytes: int) -> bool:
        if self._is_measured:
            return num_bytes * self._seconds_per_byte >= _SHORT_UPLOAD_SECONDS
        return num_bytes >= _SHORT_UPLOAD_BYTES

    def _warning(self, missing: list[ms.BaseTensor], problem: str) -> str | None:
        offer = self._offer
        num_bytes = _num_bytes(missing) + offer.num_changed_bytes
        if not self._is_long(num_bytes):
            return None
        speed = "" if self._is_measured else f" at {_ASSUMED_MBPS} Mbit/s"
        text = (
            f"{num_bytes / 1e6:,.0f} MB of the base model {offer.name!r} have to be uploaded, which takes about "
            f"{num_bytes * self._seconds_per_byte:,.0f} s{speed}"
        )
        if offer.num_changed_bytes > _num_bytes(missing):
            return (
                f"{text}, because the weights differ from its files. This is expected with new layers, and with "
                "adapters such as PiSSA that change the base. A learner with a faster upload would start a run sooner."
            )
        files = map(self._hub_file, {one.path for one in missing})
        commands = " and ".join(sorted({f"`{file.command}`" for file in files if file}))
        remedy = f"run {commands}" if commands else "put the same files at the path that the script loads"
        return f"{text}, because {problem}. To avoid this next time, {remedy} on the syncer's machine."

    def _work(self) -> None:
        by_path: dict[str, list[ms.BaseTensor]] = defaultdict(list)
        for one in self._offer.tensors:
            if one.path.endswith(".safetensors"):
                by_path[one.path].append(one)
            else:
                self._problem = "only safetensors files are read"
        try:
            for path, wanted in by_path.items():
                for candidate in self._local_files(path):
                    self._verify(candidate, wanted)
            if self._is_long(_num_bytes(self._missing(self._offer.tensors)) + self._offer.num_changed_bytes):
                self._download_missing(by_path)
        except (OSError, ValueError) as error:
            logger.info("[syncer] The search for the base model failed: %s", error)

    def _missing(self, tensors: Iterable[ms.BaseTensor]) -> list[ms.BaseTensor]:
        return [one for one in tensors if one not in self._found]

    def _hub_file(self, path: str) -> HubFile | None:
        """Return the origin of a learner's file, if it belongs to a Hub model that the script has loaded."""
        file = HubFile.of(path)
        if file is None:
            return None
        # A pipeline names its components by their directories in the cache.
        folder = cached_revisions(file.repository).parent.name
        is_loaded = any(name == file.repository or folder in name.split("/") for name in self._names)
        return file if is_loaded else None

    def _local_files(self, path: str) -> list[Path]:
        parts = path.replace("\\", "/").split("/")
        candidates = [Path(path)]
        for depth in range(MAX_SUBFOLDERS + 1):
            candidates += [Path(name, *parts[-depth - 1 :]) for name in self._names]
        if file := self._hub_file(path):
            candidates += [file.cached, *cached_revisions(file.repository).glob(f"*/{file.name}")]
        existing = [candidate for candidate in dict.fromkeys(candidates) if os.path.isfile(candidate)]
        if not existing:
            logger.info("[syncer] There is no file %r on this machine.", path)
        return existing

    def _download_missing(self, by_path: dict[str, list[ms.BaseTensor]]) -> None:
        unavailable: set[str] = set()
        for path, tensors in by_path.items():
            file = self._hub_file(path)
            wanted = self._missing(tensors)
            if file is None or not wanted or file.repository in unavailable:
                continue
            try:
                self._download(file, wanted)
            except DownloadError as error:
                self._problem = str(error)
                if not isinstance(error, FileTooLargeError):
                    unavailable.add(file.repository)

    def _download(self, file: HubFile, wanted: list[ms.BaseTensor]) -> None:
        """Download a file, and add it to the Hub cache only if it has the offered tensors."""
        with self._hub.download(file, _MAX_DOWNLOAD_RATIO * _num_bytes(wanted) + _HEADER_BYTES) as copy:
            self._verify(copy, wanted)
            if not self._missing(wanted) and not os.path.lexists(file.cached):
                file.cached.parent.mkdir(parents=True, exist_ok=True)
                copy.rename(file.cached)

    def _verify(self, path: Path, tensors: list[ms.BaseTensor]) -> None:
        if not (wanted := self._missing(tensors)):
            return
        try:
            in_file = map_tensors(path)
            for one in wanted:
                if self._is_closed:
                    return
                stored, dtype = in_file.get(one.key), _dtype(one)
                if stored is not None and hash_tensor(stored.to(dtype), tuple(stored.shape)).hex() == one.digest:
                    self._found[one] = MappedPart(stored.view(-1)[: one.num_values], dtype)
        except Exception as error:  # whatever is wrong with the file, the learner can upload the tensors
            logger.info("[syncer] %r cannot be read: %s", str(path), error)
            return
        if different := self._missing(wanted):
            logger.info("[syncer] %r has other values for %r.", str(path), different[0].key)


def _dtype(tensor: ms.BaseTensor) -> torch.dtype:
    """Return the type that a tensor was loaded in. For one that this PyTorch lacks, the digest will not match."""
    dtype = vars(torch).get(tensor.dtype)
    return dtype if isinstance(dtype, torch.dtype) else torch.float32


def _num_bytes(tensors: Iterable[ms.BaseTensor]) -> int:
    return sum(one.num_values * _dtype(one).itemsize for one in tensors)
