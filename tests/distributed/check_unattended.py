"""One run of real processes survives a NaN example, a faulty learner, a lasting spike and a lost syncer disk.

Each machine is replaced twice, by one with a new id and an empty disk: first one by one, and then all together just
before the spike.

Nobody intervenes except to restart the syncer. The command in the summary must then give a model that is as good as
that of a clean run. The cause of the spike has passed by then, whereas the NaN example and the faulty machine remain.
"""

import re
import shlex
import shutil
import socket
import sys
import time
from pathlib import Path

import pytest
import unattended_script as script
from safetensors.torch import load_file
from support.children import Process, wait_until

from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.long

SETTINGS = "--run-dir 'my run' --expected-learners 3 --start-timeout-seconds 10"
# Seconds stand for the minutes between checkpoints, and for the hour of the rollback window.
RETENTION = "--mirror mirror --mirror-every-seconds 2 --checkpoint-every-seconds 2 --rollback-window-seconds 6"
# A learner reports one loss for ten steps, and none around the NaN example. The syncer needs eight to notice a rise.
NUM_USUAL_STEPS = 200


class Site:
    """The processes of one run, which share a working directory."""

    def __init__(self, path):
        self.path, self.processes = path, []
        self.directory = RunDirectory(path / "my run")
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.address = f"127.0.0.1:{probe.getsockname()[1]}"
        assert self.paste("hf-diloco token create credentials").wait() == 0

    def start(self, name, command, variables, directory=None):
        log = self.path / f"{len(self.processes)}-{name}.log"
        self.processes.append(
            Process(command, log, {"HF_DILOCO_TRANSPORT": "direct", **variables}, directory=directory or self.path)
        )
        return self.processes[-1]

    def paste(self, command):
        program, *arguments = shlex.split(command)
        words = [sys.executable, Path(sys.executable).with_name(program), *arguments]
        return self.start(arguments[0], words, {"HF_DILOCO_SYNCER_SECRET_FILE": "credentials/syncer-secret"})

    def start_syncer(self):
        return self.paste(f"hf-diloco syncer --listen {self.address} {SETTINGS} {RETENTION}")

    def start_learner(self, machine):
        disk = self.path / f"disk-{len(self.processes)}"
        disk.mkdir()
        variables = {"HF_DILOCO_SYNCER": self.address, "HF_DILOCO_TOKEN_FILE": "../credentials/token"}
        return self.start("learner", [sys.executable, script.__file__], variables | {"MACHINE": str(machine)}, disk)

    def start_learners(self):
        return [self.start_learner(machine) for machine in range(3)]

    def replace(self, learners, machines):
        """Kill the learners of some machines, and wait until their successors have trained under new ids."""
        num_ids = len(self.directory.load_status().learners) + len(machines)
        for machine in machines:
            learners[machine].kill()
        for machine in machines:
            learners[machine] = self.start_learner(machine)
        self.await_status(
            lambda status: sum(row.tokens_trained > 0 for row in status.learners) == num_ids, "a replacement"
        )

    def await_status(self, condition, what):
        def is_reached():
            status = self.directory.load_status()
            assert status.state != "finished", f"the run has ended before {what}"
            return condition(status)

        return wait_until(is_reached, what)

    def finish(self, syncer, learners):
        """Return the summary and the held-out loss of the saved model."""
        for process in (syncer, *learners[: script.FAULTY_MACHINE]):
            assert process.wait() == 0, process.tail()
        learners[script.FAULTY_MACHINE].wait()
        model = script.Classifier().eval()
        model.load_state_dict(load_file(self.directory.model / "model.safetensors"))
        output = syncer.log.read_text()
        return output[output.index("The run has finished") :], model(**script.examples(50_000, seed=2))["loss"].item()


@pytest.fixture
def sites(tmp_path):
    both = Site(tmp_path / "troubled"), Site(tmp_path / "clean")
    yield both
    for site in both:
        for process in site.processes:
            process.kill()


def test_advice_of_the_summary_repairs_a_run_that_was_left_alone(sites):
    site, clean = sites
    (site.path / "nan").touch()
    syncer, learners = site.start_syncer(), site.start_learners()
    site.await_status(lambda status: status.learners, "the first learner")
    began_at = time.time()
    first_faulty = learners[script.FAULTY_MACHINE]
    site.await_status(lambda status: status.skipped_batches, "the NaN example was skipped")
    (site.path / "faulty").touch()
    site.await_status(lambda status: status.evictions, "the eviction")
    for machine in (script.FAULTY_MACHINE, 0, 1):
        site.replace(learners, [machine])
    site.await_status(lambda status: len(status.evictions) == 2, "the second eviction")
    site.await_status(lambda status: status.outer_step >= NUM_USUAL_STEPS, "the loss had a usual level")
    site.replace(learners, range(3))
    (site.path / "spike").touch()
    spike = site.await_status(lambda status: status.lasting_spike, "the spike was found")
    site.await_status(
        lambda _: min(checkpoints_by_step(site.directory.hourly)) > spike.last_usual_step,
        "the spike had left the rollback window",
    )
    reached = site.directory.load_status().outer_step
    site.await_status(lambda status: status.mirror_step >= reached, "the next upload")
    syncer.kill()
    shutil.rmtree(site.directory.path)
    summary, damaged_loss = site.finish(site.start_syncer(), learners)
    print(summary)

    assert re.search("Skipped a batch .* NaN", summary)
    assert f'"index {script.NAN_INDEX}"' in (site.directory.path / "quarantine.jsonl").read_text()
    first, *returned = sorted(map(int, re.findall(r"Learner (\d+) was evicted", summary)))
    assert f"[learner {first}] joined" in first_faulty.log.read_text()
    rows = site.directory.load_status().learners
    assert [row.tokens_merged for row in rows if row.learner_id in returned] == [0, 0]
    assert "restored from its mirror" in summary
    assert "has not recovered" in summary
    measured_seconds = (site.directory.model / "model.safetensors").stat().st_mtime - began_at
    assert site.directory.load_status().run_seconds == pytest.approx(measured_seconds, rel=0.05)

    (site.path / "spike").unlink()
    advice = re.search("To undo the spike, run `(.*?)`", summary)[1]
    summary, repaired_loss = site.finish(site.paste(advice), site.start_learners())
    print(summary)
    assert "spike" not in summary

    _, clean_loss = clean.finish(clean.start_syncer(), clean.start_learners())
    print(f"Held-out loss: {damaged_loss:.4f} left alone, {repaired_loss:.4f} repaired, {clean_loss:.4f} clean")
    assert damaged_loss > 1.2 * clean_loss
    assert repaired_loss <= 1.02 * clean_loss
