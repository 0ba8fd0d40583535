"""Downloads models from the Hub for processes that run offline."""

import os
import subprocess
import sys

from support import environment

MODEL_FILES = ["*.json", "*.txt", "model.safetensors"]


def download_model(name, cache_dir=None):
    """Put a model in the Hub's cache, or in `cache_dir`. This takes a child process, because this one is offline."""
    code = f"import huggingface_hub as hub; hub.snapshot_download({name!r}, allow_patterns={MODEL_FILES})"
    cache = {} if cache_dir is None else {"HF_HUB_CACHE": str(cache_dir)}
    subprocess.run([sys.executable, "-c", code], env=os.environ | environment.for_hub() | cache, check=True)
