"""Train every model type of Transformers, or the given ones, on two learners, and reload the result."""

import argparse
import gc
import tempfile
import time
import warnings
from collections import Counter
from pathlib import Path

import transformers as hf

from architectures.round_trip import check_round_trip
from architectures.tiny_models import ARCHITECTURES, TASKS, tiny_job
from hf_diloco.errors import DiLoCoWarning

_MIN_PASSED = 200
_VERDICTS = ("passed", "untested", "FAILED")


def verdict_of(model_type: str) -> tuple[str, Exception | None]:
    """Check a model type. It stays untested if its tiny model does not train without hf-diloco."""
    try:
        job = tiny_job(model_type)
    except Exception as error:
        return "untested", error
    with tempfile.TemporaryDirectory() as directory:
        try:
            check_round_trip(job, Path(directory))
        except Exception as error:
            return "FAILED", error
    return "passed", None


def main() -> int:
    parser = argparse.ArgumentParser(prog="python tests/architectures", description=__doc__)
    parser.add_argument("model_types", nargs="*", metavar="MODEL_TYPE")
    chosen = parser.parse_args().model_types
    if unknown := set(chosen) - ARCHITECTURES.keys():
        parser.error(f"unknown model types: {sorted(unknown)}")
    hf.logging.set_verbosity(hf.logging.CRITICAL)
    hf.logging.disable_progress_bar()
    warnings.simplefilter("ignore")
    warnings.simplefilter("always", DiLoCoWarning)
    gc.freeze()
    counts = {task: Counter[str]() for task in (*TASKS, "all")}
    for model_type in chosen or ARCHITECTURES:
        began_at = time.process_time()
        verdict, error = verdict_of(model_type)
        reason = repr(error)[:300] if error else ""
        print(f"{model_type} {verdict} in {time.process_time() - began_at:.1f} s {reason}", flush=True)
        counts[ARCHITECTURES[model_type].task][verdict] += 1
        counts["all"][verdict] += 1
    for task, count in counts.items():
        print(f"{task}:", ", ".join(f"{count[verdict]} {verdict.lower()}" for verdict in _VERDICTS))
    return int(counts["all"]["FAILED"] > 0 or counts["all"]["passed"] < (len(chosen) or _MIN_PASSED))
