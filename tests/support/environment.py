"""Importing this module isolates the tests from the user's environment variables."""

import json
import os

# Settings of the libraries under test, of launchers and of terminals. Cache locations (HF_HOME) are kept.
_PREFIXES = (
    "HF_HUB_", "HF_DILOCO_", "HF_ENDPOINT", "HF_TOKEN", "TRANSFORMERS_", "ACCELERATE_", "FSDP_", "WANDB_", "RAY_",
    "SLURM_", "TORCHELASTIC_", "PMI_", "OMPI_", "MV2_", "MASTER_",
)  # fmt: skip
_NAMES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "FORCE_COLOR", "NO_COLOR", "PYTHONWARNINGS")
_HUB_PREFIXES = ("HF_HUB_", "HF_ENDPOINT")
_HUB_TIMEOUTS = {"HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"}
_MAX_TIMEOUT_SECONDS = 24 * 24 * 3600  # With more, the Hub's HTTP client raises OverflowError in `poll`.
_SAVED = "TESTS_HUB_ENVIRONMENT"  # pytest-xdist workers inherit the isolated environment, and find the caller's here


def for_hub():
    """Return the user's original Hub environment variables, for a child process that downloads a model."""
    return {"HF_HUB_OFFLINE": "0", **json.loads(os.environ[_SAVED])}


def _isolate():
    hub = {name: value for name, value in os.environ.items() if name.startswith(_HUB_PREFIXES)}
    for name in hub.keys() & _HUB_TIMEOUTS:
        hub[name] = str(min(int(hub[name]), _MAX_TIMEOUT_SECONDS))
    for name in list(os.environ):
        if name.startswith(_PREFIXES) or name in _NAMES:
            del os.environ[name]
    os.environ[_SAVED] = json.dumps(hub)
    if transport := os.environ.get("TESTS_TRANSPORT"):  # see `make test-extra SUITE=direct`
        os.environ["HF_DILOCO_TRANSPORT"] = transport
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", TOKENIZERS_PARALLELISM="false")
    os.environ["USE_HUB_KERNELS"] = "0"  # Transformers would download kernels for a model on a CUDA device


if _SAVED not in os.environ:
    _isolate()
