"""Helpers that run unmodified training scripts on Hub models with two learners and load the resulting models."""

import json
import sys
import warnings
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import psutil
import torch
import transformers as hf
from support.children import Process, wait_until
from support.job_environments import as_user

from hf_diloco.processes.target import ATTACHED, RUNNER
from hf_diloco.storage.tape import read_tape

SCRIPTS = Path(__file__).with_name("scripts")
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEXT = "What follows 7?"
DEADLINE_SECONDS = 800


def generate(model, inputs):
    output = model.generate(**inputs, max_new_tokens=3, output_logits=True, return_dict_in_generate=True)
    return torch.stack(output.logits)


def scores(task, path, example):
    rows = hf.pipeline(task, path, device="cpu")(example, top_k=3)
    return torch.tensor([row["score"] for row in sorted(rows, key=lambda row: row["label"])])


def tokenize(path):
    return hf.AutoTokenizer.from_pretrained(path)(TEXT, return_tensors="pt")


def load_adapter(path):
    from peft import AutoPeftModelForCausalLM

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`is_gradient_checkpointing` is deprecated")  # PEFT reads it
        return AutoPeftModelForCausalLM.from_pretrained(path, dtype=torch.float32)


def embeddings(path):
    from sentence_transformers import SentenceTransformer

    return SentenceTransformer(path, device="cpu").encode(TEXT, convert_to_tensor=True)


def images(path):
    from PIL import Image

    return scores("image-classification", path, Image.linear_gradient("L"))


def speech(path):
    inputs = hf.AutoProcessor.from_pretrained(path)(
        np.sin(np.arange(8000) / 9), sampling_rate=16000, return_tensors="pt"
    )
    return generate(hf.AutoModelForSpeechSeq2Seq.from_pretrained(path), inputs)


OUTPUTS = {
    "trl_sft": lambda path: generate(load_adapter(path), tokenize(path)),
    "embeddings": embeddings,
    "causal_lm": lambda path: generate(hf.AutoModelForCausalLM.from_pretrained(path), tokenize(path)),
    "classification": lambda path: scores("text-classification", path, TEXT),
    "seq2seq": lambda path: generate(hf.AutoModelForSeq2SeqLM.from_pretrained(path), tokenize(path)),
    "images": images,
    "speech": speech,
}


def program(kind, directory):
    if kind != "trl_sft":
        return [SCRIPTS / f"{kind}.py"]
    (directory / "data").mkdir()
    rows = [json.dumps({"text": f"What follows {number}?"}) for number in range(64)]
    (directory / "data" / "train.jsonl").write_text("\n".join(rows))
    options = "--dataset_name data --use_peft --bf16 false --gradient_checkpointing false --learning_rate 2e-3"
    return ["trl", "sft", "--model_name_or_path", SMOLLM2, *options.split()]


@contextmanager
def launched(kind, directory, environment, job, *options):
    """Launch the run and, on exiting the context, wait for it to finish successfully."""
    launch = "launch --num-learners 2 --run-dir run --num-fragments 2 --sync-every 2"
    training = "--output_dir out --max_steps 10 --save_steps 2 --per_device_train_batch_size 2 --use_cpu"
    command = [*as_user(job), sys.executable, "-m", "hf_diloco.cli.main", *launch.split(), *options]
    command += [*program(kind, directory), *training.split(), "--save_total_limit", "2"]
    process = Process(command, directory / "launch.log", environment, directory=directory)
    yield process
    assert process.wait(DEADLINE_SECONDS) == 0, process.tail()


def kill_a_learner(process, directory):
    """Kill the first learner that saves a checkpoint and return its id.

    The other learner is paused in the meantime, so that the run cannot finish early.
    """

    def until(condition, what):
        found = wait_until(lambda: condition() or not process.running(), what, DEADLINE_SECONDS)
        assert process.running(), process.tail()
        return found

    def num_starts():
        return sum(line["kind"] == "begin" and victim in line["learner_ids"] for line in read_tape(tape))

    tape = directory / "run" / "tape.jsonl"
    states = until(lambda: list(directory.glob("out/learner-*/checkpoint-*/trainer_state.json")), "a checkpoint")
    until(lambda: states[0].read_text().endswith("\n}\n"), "the end of the checkpoint")
    victim, learners = int(states[0].parents[1].name.removeprefix("learner-")), {}
    for child in psutil.Process(process.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if child.cmdline()[1:3] == ["-m", RUNNER]:
                learners.setdefault(int(child.environ()["HF_DILOCO_LEARNER_ID"]), child)
    other = learners[1 - victim]  # trl trains in a child process
    paused = [other, *(child for child in other.children(recursive=True) if not child.name().startswith("hfd-"))]
    for one in paused:
        with suppress(psutil.NoSuchProcess):
            one.suspend()
    try:
        learners[victim].kill()
        until(lambda: num_starts() >= 2, "the restarted learner")
    finally:
        for one in paused:
            with suppress(psutil.NoSuchProcess):
                one.resume()
    return victim


def assert_same_outputs(kind, directory):
    saved, exported = (OUTPUTS[kind](str(directory / name)) for name in ("out", "run/model"))
    print(f"{kind}: outputs of output_dir and run/model differ by at most {(saved - exported).abs().max():.2g}")
    torch.testing.assert_close(exported, saved, rtol=1e-5, atol=1e-5)


def check_survives_a_kill(kind, directory, environment, job):
    options = ["--restart", "--heartbeat-timeout-seconds", DEADLINE_SECONDS]  # the paused learner stays connected
    with launched(kind, directory, environment, job, *options) as process:
        victim = kill_a_learner(process, directory)
    log = (directory / "run" / "logs" / f"learner-{victim}.log").read_text()
    assert log.count(ATTACHED) == 2, log
    if kind != "trl_sft":  # which does not look for checkpoints
        assert f"Resuming from out/learner-{victim}/checkpoint-" in log
    rounds = [line for line in read_tape(directory / "run" / "tape.jsonl") if line["kind"] == "round"]
    assert {update["learner_id"] for line in rounds for update in line["participants"]} == {0, 1}
    assert_same_outputs(kind, directory)
