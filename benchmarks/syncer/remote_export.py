"""Compare `hf-diloco export HOST:PORT` with a learner's download of the same model, over loopback with TLS.

    python benchmarks/syncer/remote_export.py [--gigabytes 1]

The syncer is real. One learner uploads a Llama in fp32, and a second learner's join is the reference. The
export is then timed as a whole, and in its two parts: the syncer writes the files, and the command downloads and checks
them. Memory is the peak anonymous memory of the command and of the process that writes the files.

The exit code is 1 if the whole export takes more than twice as long as the join.
"""

import argparse
import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import psutil
from transformers import LlamaConfig, LlamaForCausalLM

from hf_diloco import DiLoCoPlugin
from hf_diloco.integrations.shared.saving.model_files import model_files
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.storage.run_directory import RunDirectory

CLI = (sys.executable, "-m", "hf_diloco.cli.main")
WIDTH = 1024
LAYER_BYTES = 4 * 13 * WIDTH**2
MAX_RATIO = 2.0


def wait_until(condition: Callable[[], object], syncer: psutil.Popen) -> None:
    while not condition():
        if syncer.poll() is not None:
            sys.exit("The syncer has exited.")
        time.sleep(0.1)


def new_learner(directory: RunDirectory, learner_id: int, num_layers: int) -> Leader:
    config = LlamaConfig(vocab_size=256, hidden_size=WIDTH, intermediate_size=3 * WIDTH, num_hidden_layers=num_layers)
    parameters = ModelParameters(LlamaForCausalLM(config))
    plugin = DiLoCoPlugin(syncer=directory.read_address(), learner_id=learner_id, token_file=str(directory.token))
    return Leader(parameters, plugin, total_steps=100, files=model_files(parameters))


def anonymous_bytes(process: psutil.Process) -> int:
    memory = process.memory_info()
    return memory.rss - memory.shared


def measure_export(directory: RunDirectory, syncer: psutil.Popen, out: Path) -> tuple[float, float, dict[str, int]]:
    """Return the seconds until the download begins and until the command ends, and the peak memory of both sides."""
    began, first_byte_at = time.monotonic(), None
    peaks = {"command": 0, "syncer's export process": 0}
    command = psutil.Popen([*CLI, "export", directory.read_address(), out, "--token-file", directory.token])
    while command.poll() is None:
        with contextlib.suppress(psutil.NoSuchProcess):
            writers = [child for child in syncer.children(recursive=True) if "export" in child.cmdline()]
            for name, process in zip(peaks, [command, *writers], strict=False):
                peaks[name] = max(peaks[name], anonymous_bytes(process))
        if first_byte_at is None and any(out.parent.glob(".*.partial/*.part")):
            first_byte_at = time.monotonic()
        time.sleep(0.1)
    if command.returncode or first_byte_at is None:
        sys.exit("The export has failed, or was too short to measure.")
    return first_byte_at - began, time.monotonic() - began, peaks


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, default=1.0, help="size of the model in fp32")
    num_layers = round(parser.parse_args().gigabytes * 1e9 / LAYER_BYTES)
    with tempfile.TemporaryDirectory() as path, contextlib.ExitStack() as stack:
        directory = RunDirectory(Path(path, "run"))
        options = ["--listen", "127.0.0.1:0", "--run-dir", directory.path, "--wire-format", "fp32"]
        syncer = psutil.Popen([*CLI, "syncer", *options], stdout=subprocess.DEVNULL)
        stack.callback(syncer.wait)
        stack.callback(syncer.kill)
        wait_until(directory.load_status, syncer)
        stack.enter_context(contextlib.closing(new_learner(directory, 0, num_layers))).join()
        wait_until(lambda: any(directory.checkpoints.glob("step-*")), syncer)
        second = stack.enter_context(contextlib.closing(new_learner(directory, 1, num_layers)))
        began = time.monotonic()
        second.join()
        join_seconds = time.monotonic() - began
        write_seconds, export_seconds, peaks = measure_export(directory, syncer, Path(path, "model"))
    print(f"A learner's download of {LAYER_BYTES * num_layers / 1e9:.2f} GB: {join_seconds:.1f} s")
    print(f"The export: {export_seconds:.1f} s, or {export_seconds / join_seconds:.2f} times as long")
    print(f"  writing: {write_seconds:.1f} s; downloading and checking: {export_seconds - write_seconds:.1f} s")
    for name, num_bytes in peaks.items():
        print(f"Peak memory of the {name}: {num_bytes / 1e6:.0f} MB")
    sys.exit(export_seconds > MAX_RATIO * join_seconds)


if __name__ == "__main__":
    main()
