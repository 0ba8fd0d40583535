"""Measure the syncer's peak memory with a large model. No model is loaded or trained.

    python benchmarks/syncer/large_model.py [--model 1B] [--learners 4]

The syncer is real, including checkpoints, journal, tape and export. The learners are scripted in the same process and
answer with random updates, so the buffers of network connections are not included. They join, each fragment is merged
about twice, and the syncer stops. A second process resumes the run, merges once more and exports the model.

Exits with code 1 if a process exceeds 13 bytes per parameter. Below a billion parameters, Python and the working
buffers are still allowed 1 GB.
"""

import argparse
import json
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from scripted_learners import ScriptedLearners

from hf_diloco import SyncerConfig
from hf_diloco.core.settings import with_given
from hf_diloco.learner.model.shapes import trained_shapes
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import layout_of
from hf_diloco.syncer.service import Syncer
from hf_diloco.tools.simulate.plan import Needs


def run_syncer(directory: Path, model: str, num_learners: int, turns: int) -> None:
    """Merge each fragment ``turns`` times, then print the number of merges and the peak memory."""
    config = _config(model, num_learners)
    learners = ScriptedLearners(trained_shapes(model), num_learners, turns * config.num_fragments)
    syncer = Syncer(config, learners, RunDirectory(directory))
    learners.stop = syncer.stop
    syncer.run()
    merges = json.loads((directory / "status.json").read_text())["merges"]
    print(json.dumps([merges, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024]))


def _config(model: str, num_learners: int) -> SyncerConfig:
    default = SyncerConfig(expected_learners=num_learners, min_quorum=num_learners, keep_checkpoints=1)
    # The scripted learners take one step per merge, so a small model needs a fragment for each step too.
    return with_given(default, num_fragments=max(layout_of(default, trained_shapes(model)).num_fragments, 24))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="1B", help="a number of parameters, or what `hf-diloco plan` takes")
    parser.add_argument("--learners", type=int, default=4)
    parser.add_argument("--run-syncer", nargs=2, metavar=("RUN_DIR", "TURNS"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run_syncer:
        run_syncer(Path(options.run_syncer[0]), options.model, options.learners, int(options.run_syncer[1]))
        return
    needs = Needs(trained_shapes(options.model), _config(options.model, options.learners), options.learners)
    num_parameters = needs.layout.num_parameters
    planned = needs.memory - needs.network_memory
    largest = 0
    with tempfile.TemporaryDirectory() as path:
        for name, turns in (("new run", 2), ("resumed", 1)):
            command = [sys.executable, __file__, "--model", options.model, "--learners", str(options.learners)]
            began = time.monotonic()
            output = subprocess.run([*command, "--run-syncer", path, str(turns)], check=True, stdout=subprocess.PIPE)
            merges, memory = json.loads(output.stdout.splitlines()[-1])
            largest = max(largest, memory)
            print(
                f"{name}: {merges} merges, {time.monotonic() - began:.0f} s, peak {memory / 1e9:.2f} GB, "
                f"{memory / num_parameters:.2f} bytes per parameter (plan: {planned / 1e9:.2f} GB)",
                flush=True,
            )
    sys.exit(largest > 12 * num_parameters + max(num_parameters, 10**9))


if __name__ == "__main__":
    main()
