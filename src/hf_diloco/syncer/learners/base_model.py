"""Takes the pre-trained tensors of a new run from this host's disk or from the Hub, so that no learner uploads them.

Only safetensors files are read, and a tensor is used only if it has the digest of the learner's.
"""

from __future__ import annotations

import logging
import os
import re
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
from huggingface_hub import constants

from hf_diloco.errors import DiLoCoError
from hf_diloco.model.base_files import map_tensors
from hf_diloco.model.digests import hash_tensor
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.global_model.initialization import MappedTensor

logger = logging.getLogger(__name__)

_SHORT_UPLOAD_SECONDS = 10.0  # a shorter upload is worth neither a download nor a warning
_MIN_PATIENCE_SECONDS = 60.0
_CACHED_FILE = re.compile(r"models--([\w.-]+)/snapshots/([0-9a-f]{40})/([\w.-]+)$")
# A download cannot be interrupted in a thread, and would keep competing with the upload that replaces it.
_DOWNLOAD = """
import sys
from huggingface_hub import hf_hub_download
try:
    print(hf_hub_download(sys.argv[1], sys.argv[3], revision=sys.argv[2]))
except Exception as error:
    print(type(error).__name__, *str(error).split())
    sys.exit(1)
"""


class BaseFetch:
    """Collects the offered tensors in a background thread, for about as long as their upload would take.

    Args:
        offer: The learner's description of its pre-trained tensors.
        seconds_per_byte: The measured speed of its upload, if any.
    """

    def __init__(self, offer: ms.OfferBase, seconds_per_byte: float | None) -> None:
        self._offer = offer
        self._seconds_per_value = 2 * (seconds_per_byte or 0.0)  # at best, they travel in bf16
        self._found: dict[str, MappedTensor] = {}
        self._problem = ""
        self._upload_seconds = self._seconds_per_value * sum(tensor.num_values for tensor in offer.tensors)
        self._patience_seconds = max(self._upload_seconds, _MIN_PATIENCE_SECONDS)
        self._started_at = time.monotonic()
        self._download: subprocess.Popen[str] | None = None
        self._is_closed = False
        self._lock = threading.Lock()  # so that no download starts after `close`
        self._thread = threading.Thread(target=self._work, name="hf-diloco base model", daemon=True)
        self._thread.start()

    @property
    def is_over(self) -> bool:
        """Whether the search has ended, or its time is up."""
        return not self._thread.is_alive() or time.monotonic() >= self._started_at + self._patience_seconds

    def result(self) -> tuple[dict[str, MappedTensor], str | None]:
        """End the search. Return the verified tensors by name, and a warning if the rest takes long to upload."""
        problem = self._problem or f"loading it took more than {self._patience_seconds:.0f} s"
        self.close()
        found, offer = dict(self._found), self._offer
        if found:
            logger.info("[syncer] Loaded %d tensors of %s, which need no upload.", len(found), offer.name)
        seconds = self._seconds_per_value * sum(one.num_values for one in offer.tensors if one.name not in found)
        if seconds < _SHORT_UPLOAD_SECONDS:
            return found, None
        return found, (
            f"The base model {offer.name!r} has to be uploaded, which takes at least {seconds:.0f} s, because on the "
            f"syncer's machine {problem}. To avoid this next time, put the same files in that machine's Hub cache, or "
            "at the path that the script loads."
        )

    def close(self) -> None:
        """Stop the search and any download."""
        with self._lock:
            self._is_closed = True
            if self._download is not None:
                self._download.kill()

    def _work(self) -> None:
        try:
            for path in dict.fromkeys(tensor.path for tensor in self._offer.tensors):
                self._verify(self._locate(path), [tensor for tensor in self._offer.tensors if tensor.path == path])
        except DiLoCoError as error:
            self._problem = str(error)
        except Exception as error:  # whatever is wrong with the files, the learner can upload the tensors
            self._problem = f"it cannot be read ({error})"

    def _locate(self, path: str) -> Path:
        if not path.endswith(".safetensors"):
            raise DiLoCoError("only safetensors files are read")
        candidates = [Path(path), Path(self._offer.name, Path(path).name)]
        if cached := _CACHED_FILE.search(path):
            candidates.append(Path(constants.HF_HUB_CACHE, cached[0]))
        for candidate in candidates:
            if os.access(candidate, os.R_OK):
                return candidate
        if not cached or self._upload_seconds < _SHORT_UPLOAD_SECONDS:
            raise DiLoCoError(f"there is no file {path!r}")
        folder, revision, file_name = cached.groups()
        return self._from_hub(folder.replace("--", "/"), revision, file_name)

    def _from_hub(self, repository: str, revision: str, file_name: str) -> Path:
        if constants.HF_HUB_OFFLINE:
            raise DiLoCoError("it is not cached, and HF_HUB_OFFLINE is set")
        logger.info("[syncer] Downloading %s of %s from the Hub.", file_name, repository)
        command = [sys.executable, "-c", _DOWNLOAD, repository, revision, file_name]
        with self._lock:
            if self._is_closed:
                raise DiLoCoError("the download was cancelled")
            self._download = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        output = self._download.communicate()[0].strip()
        if self._download.returncode:
            raise DiLoCoError(f"the download from the Hub failed ({output[:300]})")
        return Path(output)

    def _verify(self, path: Path, wanted: list[ms.BaseTensor]) -> None:
        tensors = map_tensors(path)
        for one in wanted:
            if self._is_closed:
                return
            stored, dtype = tensors.get(one.key), getattr(torch, one.dtype)
            if stored is not None and hash_tensor(stored.to(dtype), tuple(stored.shape)).hex() == one.digest:
                self._found[one.name] = MappedTensor(stored, dtype)
            else:
                self._problem = f"{str(path)!r} has other values for {one.key!r}"
