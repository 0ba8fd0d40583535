"""Tests for how the runner attaches to Trainers and rejects unsupported scripts."""

import sys
from pathlib import Path

import pytest
from support.children import Process

from hf_diloco.processes.target import ATTACHED, NOT_ATTACHABLE, RUNNER
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.distributed

PRELUDE = f"""
import sys, torch
from pathlib import Path
sys.path.append({str(Path(__file__).parent)!r})
from scripted import ScriptedLearner
from trainers import make_trainer
from hf_diloco import DiLoCoCallback
from hf_diloco.integrations.shared import membership
membership.Leader = ScriptedLearner
"""
REPORT = "\nprint('joined for', [learner.total_steps for learner in ScriptedLearner.instances])"
TRAINER_JOINED = "joined for [6]"  # REPORT prints this if one learner joined, with the max_steps of make_trainer.
STEP = "weight = torch.ones(1, requires_grad=True)\nweight.sum().backward()\ntorch.optim.SGD([weight]).step()\n"
TWO_STAGES = """
from trainers import Trainer, TrainingArguments, make_data, make_model
make_trainer(Path()).train()
second = Trainer(make_model(), TrainingArguments("two", use_cpu=True), train_dataset=make_data())
second.train()
"""
# A scripted learner opens no link. With RPC, the runner would prepare one by importing torch in another process.
LEARNER = {"HF_DILOCO_SYNCER": "127.0.0.1:29600", "HF_DILOCO_LEARNER_ID": "1", "HF_DILOCO_TRANSPORT": "direct"}


@pytest.fixture
def start(tmp_path):
    def start(body, words=("train.py",), module=RUNNER, **variables):
        (tmp_path / "train.py").write_text(PRELUDE + body + REPORT)
        environment = {**LEARNER, "HF_DILOCO_TOKEN_FILE": str(directory.token), **variables}
        process = Process([sys.executable, "-m", module, *words], tmp_path / "log", environment, directory=tmp_path)
        return process.wait(), process.tail(20_000)

    directory = RunDirectory(tmp_path / "run")
    directory.read_or_make_token(tls=False)
    return start


@pytest.mark.parametrize(
    ("module", "words"),
    [
        (RUNNER, ["train.py"]),
        (RUNNER, ["accelerate-launch", "train.py"]),
        ("hf_diloco.integrations.standby", ["-m", "train"]),
    ],
)
def test_unmodified_script_joins_run_and_saves_model(start, tmp_path, module, words):
    body = """
from trainers import Trainer, TrainingArguments, make_data, make_model
trainer = Trainer(make_model(), TrainingArguments("out", max_steps=6, use_cpu=True), train_dataset=make_data())
assert trainer.args.output_dir == "out/learner-1"
trainer.train()
trainer.model.save_pretrained(trainer.args.output_dir + "/final")
"""
    code, log = start(body, words, module)
    assert code == 0, log
    assert f"{ATTACHED} to Trainer." in log
    assert TRAINER_JOINED in log
    assert (tmp_path / "out" / "final" / "model.safetensors").is_file()


def test_only_trainer_with_explicit_callback_joins_run(start):
    body = """
make_trainer(Path(), max_steps=1).train()
trainer = make_trainer(Path(), max_steps=2)
trainer.add_callback(DiLoCoCallback())
trainer.train()
make_trainer(Path(), max_steps=3).train()
"""
    code, log = start(body)
    assert code == 0, log
    assert "joined for [2]" in log
    assert ATTACHED not in log


def test_callback_in_unexecuted_branch_is_ignored(start):
    body = """
if "--diloco" not in sys.argv:
    make_trainer(Path()).train()
else:
    make_trainer(Path(), DiLoCoCallback()).train()
"""
    _, log = start(body)
    assert TRAINER_JOINED in log


def test_fails_if_script_only_trains_locally(start):
    code, log = start(STEP + "if '--diloco' in sys.argv:\n    DiLoCoCallback()")
    assert code == NOT_ATTACHABLE, log
    assert "this training stage is not synchronized" in log
    assert "ended without joining the run" in log


def test_attach_option_overrides_the_prediction(start):
    body = STEP + "make_trainer(Path()).train()\nif '--diloco' in sys.argv:\n    DiLoCoCallback()"
    code, log = start(body, HF_DILOCO_ATTACH="trainer")
    assert code == 0, log
    assert TRAINER_JOINED in log


def test_optimizer_use_before_trainer_is_allowed(start):
    code, log = start(STEP + "Trainer = make_trainer\nTrainer(Path()).train()")
    assert code == 0, log
    assert TRAINER_JOINED in log


@pytest.mark.parametrize(
    ("body", "words", "remedy"),
    [
        (STEP, ["train.py"], "accelerator.prepare("),
        ("def unused():\n    DiLoCoCallback(), make_trainer(Path()).train()\n" + STEP, ["train.py"], "--epochs"),
        ("DiLoCo = dict\n" + STEP + "DiLoCo()", ["train.py"], "--epochs"),
        ("", ["accelerate-launch", "--num_processes", "2", "train.py"], "passes --num_processes to"),
    ],
)
@pytest.mark.conformance
def test_unsupported_script_is_rejected(start, body, words, remedy):
    code, log = start(body, words)
    assert code == NOT_ATTACHABLE, log
    assert remedy in log
    assert ATTACHED not in log


@pytest.mark.conformance
@pytest.mark.parametrize(("source", "expected"), [("batches", NOT_ATTACHABLE), ("iter([])", 1)])
def test_next_after_the_end_of_a_pass_is_not_restarted(start, source, expected):
    body = f"""
from accelerate import Accelerator
model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(2, 1))
model, optimizer, loader = Accelerator(cpu=True).prepare(model, torch.optim.SGD(model.parameters()), loader)
batches = iter(loader)
for source in (batches, {source}, batches):
    model(next(source)).sum().backward()
    optimizer.step()
"""
    code, log = start(body, HF_DILOCO_TOTAL_STEPS="10")
    assert code == expected, log
    assert ("catch StopIteration" in log) == (expected == NOT_ATTACHABLE)
    assert "the same length as the script" not in log


@pytest.mark.conformance
def test_second_stage_is_announced_and_rejected(start):
    code, log = start(TWO_STAGES)
    assert code == NOT_ATTACHABLE, log
    assert log.index("may train a second Trainer") < log.index(ATTACHED) < log.index("model is in RUN_DIR/model")


def test_get_last_checkpoint_is_per_learner(start, tmp_path):
    states = {"out/learner-0/checkpoint-9": "{}", "out/learner-1/checkpoint-4": "{}", "out/learner-1/checkpoint-6": "{"}
    for name, state in {**states, "out/checkpoint-2": "{}", "ddp/checkpoint-2": "{}"}.items():
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "trainer_state.json").write_text(state)
    body = """
from transformers.trainer_utils import get_last_checkpoint
print(*map(get_last_checkpoint, ["out", "out/learner-1", "ddp", "ddp/learner-1"]))
"""
    _, log = start(body)
    assert "out/learner-1/checkpoint-4 out/learner-1/checkpoint-4 ddp/checkpoint-2 ddp/checkpoint-2" in log
