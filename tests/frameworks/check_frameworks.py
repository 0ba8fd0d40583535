"""Tests that launch unmodified fine-tuning frameworks. Run them with `make test-extra SUITE=frameworks`."""

import json
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
import yaml
from recipes import NO_TELEMETRY, NUM_EXAMPLES, RECIPES, install
from safetensors.torch import load_file
from support.children import wait_until
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from hf_diloco.storage.run_directory import RunDirectory

pytestmark = [pytest.mark.long, pytest.mark.distributed, pytest.mark.timeout(3600)]

SECONDS = 900
DOWNLOAD_TOKENIZER = """
from transformers import AutoTokenizer
AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct").save_pretrained("model")
"""


class Project:
    """A directory with a tiny model, numbered examples and a framework's config file."""

    def __init__(self, path, recipe, hub_environment):
        self.path, self.recipe, self.process = path, recipe, None
        self.environment = {
            **os.environ,
            **NO_TELEMETRY,
            "DISABLE_VERSION_CHECK": "1",  # LLaMA-Factory checks the version of Datasets
            "PATH": f"{install(recipe)}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(Path(__file__).with_name("probe")),
            "PROBE_DIRECTORY": str(path),
            "HF_HOME": str(path / "cache"),
        }
        command = [sys.executable, "-c", DOWNLOAD_TOKENIZER]
        subprocess.run(command, cwd=path, env={**os.environ, **hub_environment}, check=True)
        self.tokenizer = AutoTokenizer.from_pretrained(path / "model")
        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
        LlamaForCausalLM(LlamaConfig(vocab_size=len(self.tokenizer), **sizes)).save_pretrained(path / "model")
        rows = ({"instruction": f"Item {number:03}", "input": "", "output": "Done"} for number in range(NUM_EXAMPLES))
        (path / "data.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        (path / "dataset_info.json").write_text(json.dumps({"examples": {"file_name": "data.jsonl"}}))
        (path / "train.yaml").write_text(yaml.safe_dump(recipe.config))

    def start(self, *command):
        with (self.path / "output").open("a") as output:
            self.process = subprocess.Popen(
                command, cwd=self.path, env=self.environment, stdout=output, stderr=subprocess.STDOUT
            )

    def launch(self, *options):
        common = ("--num-learners", "2", "--run-dir", "run", "--sync-every", "8", "--shutdown-seconds", "120")
        self.start("hf-diloco", "launch", *common, *options, *self.recipe.train)

    def output(self):
        return (self.path / "output").read_text()

    def processes(self, learner_id):
        return set(self.path.glob(f"seen-{learner_id}-*"))

    def wait_for_training(self, learner_id, earlier=frozenset()):
        """Wait until a new process of this learner has trained on ten batches, and return the path of its batch log."""

        def find():
            assert self.process.poll() is None, self.output()
            return [one for one in self.processes(learner_id) - earlier if one.read_text().count("\n") > 10]

        wait_until(find, f"learner {learner_id} to train", SECONDS)
        return find()[0]

    def examples(self, *records):
        rows = (row for record in records for line in record.read_text().splitlines() for row in json.loads(line))
        return Counter(int(number) for row in rows for number in re.findall(r"Item (\d+)", self.tokenizer.decode(row)))


@pytest.fixture(params=RECIPES)
def project(request, tmp_path, hub_environment):
    project = Project(tmp_path, RECIPES[request.param], hub_environment)
    yield project
    (tmp_path / "pause").unlink(missing_ok=True)
    if project.process is not None:
        project.process.terminate()
        project.process.wait(SECONDS)


def test_framework_trains_despite_interruptions(project):
    """Train for one epoch, interrupted by a graceful stop and a kill, then merge the adapter."""
    path, recipe = project.path, project.recipe
    (path / "pause").touch()
    project.launch(*recipe.options)
    stopped = [project.wait_for_training(learner_id) for learner_id in range(2)]
    project.process.terminate()
    wait_until(lambda: "Stopping the learners" in project.output(), "the stop")
    (path / "pause").unlink()
    assert project.process.wait(SECONDS) == 1
    assert "failed" not in project.output(), project.output()
    for learner_id, record in enumerate(stopped):
        states = path.glob(f"out/learner-{learner_id}/checkpoint-*/trainer_state.json")
        saved_step = max(json.loads(state.read_text())["global_step"] for state in states)
        assert saved_step >= record.read_text().count("\n")  # The count includes empty steps.

    (path / "pause").touch()
    project.launch("--resume", "--restart")
    killed = project.wait_for_training(1, set(stopped))
    os.kill(int(killed.name.rpartition("-")[2]), signal.SIGKILL)
    wait_until(lambda: project.processes(1) - {*stopped, killed} or project.process.poll(), "the restart", SECONDS)
    (path / "pause").unlink()
    assert project.process.wait(SECONDS) == 0, project.output()

    records = project.processes(0) | project.processes(1)
    assert len(records) == 5
    trained, by_survivors = project.examples(*records), project.examples(*records - {killed})
    (coverage,) = RunDirectory(path / "run").load_status().coverage
    print(f"{len(trained)} of {NUM_EXAMPLES} examples, {trained.total() - len(trained)} repeated after the kill")
    assert max(by_survivors.values()) == 1
    assert coverage.num_unread == 0
    assert len(trained) >= NUM_EXAMPLES - (8 if recipe.drops_examples else 0)

    project.start(*recipe.export)
    assert project.process.wait(SECONDS) == 0, project.output()
    adapter, base = load_file(path / "run/model/adapter_model.safetensors"), load_file(path / "model/model.safetensors")
    merged = load_file(path / recipe.merged / "model.safetensors")
    config = json.loads((path / "run/model/adapter_config.json").read_text())
    name = "model.layers.0.self_attn.v_proj"
    down, up = (adapter[f"base_model.model.{name}.lora_{part}.weight"].float() for part in "AB")
    change = config["lora_alpha"] / config["r"] * up @ down
    assert change.abs().max() > 0.01
    torch.testing.assert_close(merged[f"{name}.weight"].float(), base[f"{name}.weight"] + change, atol=1e-3, rtol=0.01)
