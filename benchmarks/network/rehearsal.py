"""Rehearse a real run: a Hub model, steps of 20 to 40 s, unequal home links, a preemption and a killed syncer.

    python benchmarks/network/rehearsal.py DIRECTORY [--steps 72]
    python benchmarks/network/rehearsal.py DIRECTORY --report      # print the figures of an earlier rehearsal

Three learners run rehearsal_train.py under `hf-diloco join`, each in a network namespace behind its own link. The
syncer has the default transport, a mirror, and the settings that `plan` recommends for the slowest link. The corpus is
the code and the documentation of Python's standard library.

Learner 2 joins late. Then the syncer is killed and started again. Finally learner 1, which has the slowest link, is
preempted with a notice of 30 s, and returns. For comparison, the fastest learner also takes its steps alone.

Needs root, gcc, iproute2, 16 GB of memory and 25 GB of disk, and takes about 40 minutes. The logs stay in DIRECTORY.
The exit code is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import sysconfig
import time
from dataclasses import replace
from pathlib import Path
from pydoc_data.topics import topics

import msgspec
import rehearsal_train
from emulated_hosts import CLI, Hosts, emulated_hosts
from emulated_path import Link, far_address
from huggingface_hub import snapshot_download
from rehearsal_report import FASTEST, LATE, PREEMPTED, Forecast, Observations, report

from hf_diloco.cli.options import as_flags
from hf_diloco.model.shapes import trained_shapes
from hf_diloco.simulate.plan import Needs, Site, recommended

STEP_SECONDS = (20.0, 25.0, 40.0)
LINKS = (Link(500, 50), Link(100, 150, upload_mbps=20), Link(100, 100))
SYNCER = len(LINKS)
NOTICE_SECONDS = DOWN_SECONDS = 30.0
JOIN_AT, KILL_AT, PREEMPT_AT = 0.1, 0.4, 0.65  # as fractions of the run
_NUM_FILES, _DOCUMENT_CHARACTERS = 8, 1000
_SPARE_SECONDS = 1800.0


def write_corpus(directory: Path) -> None:
    """Write each source as a few JSONL files, of which the last is held out."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    sources = {"code": (path.read_text("utf-8") for path in modules), "prose": topics.values()}
    for name, texts in sources.items():
        paragraphs = dict.fromkeys(paragraph for text in texts for paragraph in text.split("\n\n"))  # no duplicates
        text = "\n\n".join(paragraphs)
        documents = [text[first : first + _DOCUMENT_CHARACTERS] for first in range(0, len(text), _DOCUMENT_CHARACTERS)]
        for index in range(_NUM_FILES + 1):
            path = directory / name / ("train" if index < _NUM_FILES else "validation") / f"{index}.jsonl"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("".join(json.dumps({"text": one}) + "\n" for one in documents[index :: _NUM_FILES + 1]))


def plan(options: argparse.Namespace) -> Forecast:
    """Return the recommendation and the estimates of `hf-diloco plan`."""
    site = Site(
        num_learners=len(LINKS),
        step_seconds=min(STEP_SECONDS) * options.time_scale,
        learner_mbit=min(link.upload_mbps or link.mbps for link in LINKS),
        learner_download_mbit=min(link.mbps for link in LINKS),
        syncer_mbit=sum(link.mbps for link in LINKS),
        round_trip_seconds=max(link.round_trip_ms for link in LINKS) / 1000,
    )
    shapes = trained_shapes(options.model)
    needs = Needs(shapes, recommended(shapes, {}, site), site.num_learners, site=site)
    late = replace(site, learner_download_mbit=LINKS[LATE].mbps, round_trip_seconds=LINKS[LATE].round_trip_ms / 1000)
    return Forecast(
        flags=as_flags(needs.chosen_settings),
        traffic_bytes=needs.traffic(needs.num_merges(site, options.steps)),
        join_seconds=needs.join_seconds(late),
        merge_interval=needs.mean_interval(site, options.steps),
    )


def rehearse(hosts: Hosts, options: argparse.Namespace) -> Observations:
    forecast, address = plan(options), f"{far_address(SYNCER)}:29600"
    script = [rehearsal_train.__file__, options.model, "--steps", options.steps]
    syncer = [*CLI, "syncer", "--listen", address, "--run-dir", "run", "--mirror", hosts.directory / "mirror"]
    syncer += ["--expected-learners", len(LINKS) - 1, *forecast.flags]
    status = hosts.directory / "run" / "status.json"
    deadline_seconds = options.steps * max(STEP_SECONDS) * options.time_scale + _SPARE_SECONDS

    def join(learner: int) -> None:
        command = [*CLI, "join", address, "--token-file", "run/token", "--learner-id", learner]
        step_seconds = STEP_SECONDS[learner] * options.time_scale
        hosts.start(learner, [*command, *script, f"learner-{learner}", "--step-seconds", step_seconds])

    def reach(fraction: float, event: str) -> None:
        step = round(fraction * options.steps)
        hosts.wait_until(
            lambda: status.exists() and json.loads(status.read_text())["outer_step"] >= step,
            f"step {step}",
            deadline_seconds,
        )
        print(f"step {step}: {event}", flush=True)

    hosts.start(SYNCER, syncer)
    reach(0, "two learners join")
    join(FASTEST)
    join(PREEMPTED)
    reach(JOIN_AT, "the third learner joins")
    join(LATE)
    reach(KILL_AT, "the syncer is killed")
    hosts.kill(SYNCER)
    hosts.start(SYNCER, syncer)
    reach(PREEMPT_AT, "a learner is preempted")
    before = hosts.traffic(PREEMPTED).uploaded
    hosts.kill(PREEMPTED, NOTICE_SECONDS)
    notice_mbps = (hosts.traffic(PREEMPTED).uploaded - before) * 8 / 1e6 / NOTICE_SECONDS
    killed_at = time.time()
    time.sleep(DOWN_SECONDS * options.time_scale)
    join(PREEMPTED)
    hosts.wait_until(hosts.have_finished, "the end of the run", deadline_seconds)
    downloaded = hosts.traffic(FASTEST).downloaded
    hosts.start(FASTEST, [sys.executable, *script, "alone"])
    hosts.wait_until(hosts.have_finished, "the learner that trains alone", deadline_seconds)
    return Observations(forecast, downloaded, killed_at, notice_mbps / LINKS[PREEMPTED].upload_mbps, LINKS[LATE].mbps)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Hub model or a directory")
    parser.add_argument("--steps", type=int, default=72)
    parser.add_argument("--time-scale", type=float, default=1.0, help="multiplies the step times, for a smaller model")
    parser.add_argument("--report", action="store_true", help="do not train")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    directory = options.directory.absolute()
    observed = directory / "observations.json"
    if options.in_namespace:
        write_corpus(directory / "corpus")
        with emulated_hosts([*LINKS, None], directory) as hosts:
            observed.write_bytes(msgspec.json.encode(rehearse(hosts, options)))
    elif not options.report:
        if directory.exists():
            parser.error(f"{directory} already exists. Name a new directory, or pass --report.")
        model = Path(options.model).absolute()
        if not model.is_dir():
            model = snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "*.safetensors"])
        command = ["unshare", "--net", sys.executable, *sys.argv, "--model", str(model), "--in-namespace"]
        os.execvpe("unshare", command, os.environ | {"HF_HUB_OFFLINE": "1"})
    sys.exit(not report(directory, msgspec.json.decode(observed.read_bytes(), type=Observations)))


if __name__ == "__main__":
    main()
