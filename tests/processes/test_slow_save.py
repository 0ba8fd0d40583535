"""Tests that a slow save survives SIGTERM to every process, as Slurm sends it.

`make test-extra SUITE=installs` runs this file too.
"""

import os
import sys

import psutil
import pytest
from support.children import Process, wait_until

from hf_diloco.launcher.commands import plan_launchers

SCRIPT = """
import os, signal, sys, time
from hf_diloco.processes import lifecycle
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
lifecycle.report(lifecycle.EventKind.TRAINING)
print("training", flush=True)
signal.sigwait([signal.SIGTERM])
time.sleep(20)
print("checkpoint written", file=sys.stderr, flush=True)
"""
GUARD = [sys.executable, "-m", "hf_diloco.cli.main", "guard", "--grace-seconds=300", "--stopped-exit-code=75"]


@pytest.mark.distributed
@pytest.mark.long
def test_save_of_20_seconds_survives_sigterm_to_every_process(tmp_path):
    config = tmp_path / "config.yaml"
    config.write_text("compute_environment: LOCAL_MACHINE\ndistributed_type: 'NO'\nuse_cpu: true\n")
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "train.sh").write_text("#!/bin/sh\naccelerate launch --config_file config.yaml train.py\necho done\n")
    (tmp_path / "train.sh").chmod(0o700)
    plain, configured, two_ranks = (
        plan_launchers(1, files, num_ranks, [])[0] for files, num_ranks in (([], 1), ([config], 1), ([], 2))
    )
    commands = {
        "one process": (1, ["accelerate", "launch", *configured.accelerate_options, "train.py"]),
        "two ranks": (2, ["accelerate", "launch", *two_ranks.accelerate_options, "train.py"]),
        "launch with a config file": (1, [sys.executable, *configured.command(["train.py"])]),
        "launch of a shell script": (1, [sys.executable, *plain.command(["./train.sh"])]),
    }
    environment = {"PATH": f"{os.path.dirname(sys.executable)}{os.pathsep}{os.environ['PATH']}"}
    guards = {
        name: Process([*GUARD, *command], tmp_path / f"{name}.log", environment, directory=tmp_path)
        for name, (_, command) in commands.items()
    }
    for name, guard in guards.items():
        num_ranks = commands[name][0]
        wait_until(lambda one=guard, count=num_ranks: one.tail().count("training") == count or one.poll(), name)
        assert guard.running(), guard.tail()
        for process in (psutil.Process(guard.pid), *psutil.Process(guard.pid).children(recursive=True)):
            process.terminate()
    for name, guard in guards.items():
        outcome = guard.wait(), guard.tail(100_000).count("checkpoint written")
        assert outcome == (75, commands[name][0]), f"{name}: {guard.tail()}"
