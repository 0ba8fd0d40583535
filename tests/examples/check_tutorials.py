"""Follows the tutorials and the guide to DDP jobs through a kill, a resume and a run on two hosts.

Run it with `make test-extra SUITE=tutorials`. The quickstart's classifier is also in test_tutorials.py.
"""

import json
import re
import shutil
import signal
import socket
import subprocess
import textwrap
from contextlib import closing
from http.client import HTTPConnection

import pytest
from documented import ROOT, assert_same_weights, assert_shown, first_block, first_command, run, start
from support.children import wait_until
from support.model_kinds import save_base
from tokenizers import ByteLevelBPETokenizer
from transformers import PreTrainedTokenizerFast

pytestmark = pytest.mark.examples

QUICKSTART, PRETRAINING = "docs/quickstart.md", "docs/pretraining.md"
POST_TRAINING = "docs/post-training.md"
PATIENT = "--heartbeat-timeout-seconds 120"  # a busy machine must not disconnect a learner
DIRECT = {"HF_DILOCO_TRANSPORT": "direct"}  # starts no further interpreters
SMALL = "--tokenizer_name tokenizer --hidden_size 32 --num_layers 1 --block_size 16 --disable_tqdm true"


@pytest.fixture
def clone(tmp_path, monkeypatch):
    """The working directory, which has the examples of the repository."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def corpus(clone):
    """Write the tutorial's corpus, and a tokenizer that is much smaller than GPT-2's."""
    run(first_command(PRETRAINING, "make_corpus.py") + " --num_files 40", clone)
    bpe = ByteLevelBPETokenizer()
    bpe.train([str(clone / "corpus/train/000.jsonl")], vocab_size=300, special_tokens=["</s>"], show_progress=False)
    PreTrainedTokenizerFast(tokenizer_object=bpe._tokenizer, eos_token="</s>").save_pretrained(clone / "tokenizer")


def status_of(run_dir):
    path = run_dir / "status.json"
    return json.loads(path.read_text()) if path.exists() else {}


def wait_for_merges(launch, run_dir):
    """Wait until steps of both learners have been merged."""

    def has_merges():
        return sum(row["tokens_merged"] > 0 for row in status_of(run_dir).get("learners", [])) == 2

    wait_until(lambda: has_merges() or not launch.running(), "merges of both learners", 800)
    assert launch.running(), launch.tail()


@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")  # PEFT's
def test_quickstart_trains_an_adapter_on_two_machines(clone):
    save_base(clone / "base")
    run(first_command(QUICKSTART, "shutil.copy"), clone)
    run(first_command(QUICKSTART, "make_corpus.py") + " --num_files 2", clone)
    (clone / "sft.yaml").write_text(first_block(QUICKSTART, "model_name_or_path"))
    second = clone / "second"
    shutil.copytree(clone / "corpus", second / "corpus")
    command = first_command(QUICKSTART, "hf-diloco syncer").replace("0.0.0.0:29600", "127.0.0.1:0")
    run_dir = clone / "runs/sft"
    # With so small a model, the first learner could finish before the second has started.
    processes = [start(f"{command} {PATIENT} --expected-learners 2", clone, "syncer.log", DIRECT)]
    try:
        address = wait_until(lambda: status_of(run_dir).get("address"), "the syncer")
        for path in (clone / "train.py", clone / "sft.yaml", run_dir / "token"):
            shutil.copy(path, second)
        for host, shown_address in ((clone, "127.0.0.1:29600"), (second, "HOST:29600")):
            command = first_command(QUICKSTART, f"join {shown_address}").replace(shown_address, address)
            command += f" --model_name_or_path {clone / 'base'} --use_cpu true --bf16 false"
            processes.append(start(command, host, "join.log", DIRECT, forks=True))
        for process in reversed(processes):
            assert process.wait(800) == 0, process.tail()
    finally:
        for process in processes:
            process.kill()
    (coverage,) = status_of(run_dir)["coverage"]
    assert (coverage["num_trained"], coverage["learner_ids"]) == (200, [0, 1])
    for containing in ("shared by learners", "The run has finished"):
        assert_shown(QUICKSTART, containing, processes[0].log.read_text())
    for host in (clone, second):
        assert_same_weights(host / "sft-out", run_dir / "model", "adapter_model.safetensors")
    names = {}
    exec(first_block(QUICKSTART, "AutoPeftModel"), names)
    assert any(tensor.any() for name, tensor in names["model"].named_parameters() if "lora_B" in name)


def test_quickstart_survives_a_kill(clone, hub_environment):
    command = first_command(QUICKSTART, "hf-diloco launch").replace("launch", f"launch {PATIENT}")
    launch = start(command, clone, "launch.log", hub_environment)
    run_dir = clone / "runs/quickstart"
    try:
        wait_for_merges(launch, run_dir)
        subprocess.run(["bash", "-c", first_command(QUICKSTART, "kill -9")], check=True)
        assert launch.wait(800) == 0, launch.tail()
    finally:
        launch.kill()
    assert_shown(QUICKSTART, "Learner 1 failed", launch.log.read_text())
    assert [dataset["num_trained"] for dataset in status_of(run_dir)["coverage"]] == [6400]
    assert sum(row["restarts"] for row in status_of(run_dir)["learners"]) == 1
    assert_same_weights(clone / "runs/classifier", run_dir / "model")
    run(first_command(QUICKSTART, "hf-diloco report"), clone)
    assert "learner 1 died" in (run_dir / "report.html").read_text()


def test_pretraining_stops_and_resumes(clone, corpus):
    def launch_command(containing, max_steps):
        command = first_command(PRETRAINING, containing).replace("launch", f"launch {PATIENT}")
        return f"{command} {SMALL} --max_steps {max_steps}"

    run_dir = clone / "runs/pretrain"
    launch = start(launch_command("hf-diloco launch", 1_000_000), clone, "launch.log", DIRECT, forks=True)
    try:
        wait_for_merges(launch, run_dir)
        wait_until(lambda: status_of(run_dir)["eval_loss"], "the evaluation that the summary shows")
        launch.signal(signal.SIGINT)
        assert launch.wait() == 1, launch.tail()
    finally:
        launch.kill()
    assert_shown(PRETRAINING, "Stopping the learners", launch.log.read_text())
    stopped = status_of(run_dir)

    # The first part was endless, so that it could not finish before the interrupt.
    total_steps = stopped["recipe_step"] + 60
    command = launch_command("--resume", total_steps).replace("launch", f"launch --total-steps {total_steps}")
    output = run(command, clone, DIRECT, forks=True)
    assert re.search(f"The run has finished .*: step {total_steps:,} of {total_steps:,}", output), output
    assert status_of(run_dir)["coverage"][0]["num_trained"] > stopped["coverage"][0]["num_trained"] > 0
    names = {}
    exec(first_block(PRETRAINING, "generate("), names)
    assert names["text"].startswith("import ")
    assert names["output"].shape[1] > names["inputs"]["input_ids"].shape[1]


def test_recipe_is_compared_with_one_machine_at_the_planned_interval(clone, corpus):
    page = "docs/quality.md"
    (expected,) = first_block(page, "Expected:").splitlines()
    assert expected in run(first_command(page, "hf-diloco plan"), clone)
    interval, wire_format = re.search(r"every (\d+) steps in (\w+)", expected).groups()
    launch = first_command(page, "hf-diloco launch").replace("launch", f"launch {PATIENT} --run-dir run")
    assert f"--sync-every {interval} --wire-format {wire_format} " in launch
    for command in (first_command(page, "python examples/"), launch):
        run(f"{command} {SMALL}", clone, DIRECT, forks=True)
    alone, fleet = (json.loads((clone / name / "eval_results.json").read_text()) for name in ("alone", "fleet"))
    assert fleet["eval_loss"] == pytest.approx(alone["eval_loss"], rel=0.1)
    assert_same_weights(clone / "fleet", clone / "run/model")


def test_two_hosts_train_one_model(clone, corpus):
    page = "docs/from-ddp.md"
    folder = clone / "project"
    folder.mkdir()
    shutil.copy(ROOT / "examples/pretrain_stream.py", folder / "train.py")
    for needed in ("corpus", "tokenizer"):
        (folder / needed).symlink_to(clone / needed)
    command = first_command(page, "hf-diloco syncer").replace("0.0.0.0:29600", f"127.0.0.1:0 {PATIENT}")
    run_dir = folder / re.search(r"--run-dir (\S+)", command)[1]
    processes = [start(f"{command} --dataset_name corpus {SMALL} --max_steps 50", folder, "syncer.log", DIRECT)]
    try:
        address = wait_until(lambda: status_of(run_dir).get("address") or not processes[0].running(), "the syncer")
        assert processes[0].running(), processes[0].tail()
        assignment, command = first_command(page, "hf-diloco join HOST").replace("HOST:29600", address).split(" ", 1)
        token = {assignment.removesuffix("=TOKEN"): (run_dir / "token").read_text().strip()}
        for name in ("first", "second"):
            (clone / name).mkdir()
            processes.append(start(command, clone / name, "join.log", DIRECT | token, forks=True))
        for process in processes:
            assert process.wait() == 0, process.tail()
    finally:
        for process in processes:
            process.kill()
    assert [dataset["learner_ids"] for dataset in status_of(run_dir)["coverage"]] == [[0, 1]]
    for name in ("first", "second"):
        (job,) = (clone / name).glob("runs/joined-*/job")
        assert_same_weights(job / "pretrain-stream", run_dir / "model")


def prepare_dpo_host(clone):
    """Return a directory with the tutorial's script and recipe, and a small dataset."""
    host = clone / "first"
    (host / "pairs").mkdir(parents=True)
    rows = [
        {"prompt": f"w{4 + index % 8} w{4 + index // 8}", "chosen": " w5", "rejected": " w6"} for index in range(64)
    ]
    (host / "pairs/train.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (host / "dpo.yaml").write_text(first_block(POST_TRAINING, "model_name_or_path"))
    run(first_command(POST_TRAINING, "shutil.copy"), host)
    resume = textwrap.indent(first_block(POST_TRAINING, "last_checkpoint"), "    ")
    script, num_edits = re.subn(r"    trainer\.train\(.*\n", resume, (host / "dpo.py").read_text(encoding="utf-8"))
    assert num_edits == 1
    (host / "dpo.py").write_text(script, encoding="utf-8")
    return host


def read_metrics(port):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode()


@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")  # PEFT's
def test_dpo_trains_on_two_hosts_with_a_mirror_and_metrics(clone):
    save_base(clone / "base")
    first = prepare_dpo_host(clone)
    hosts = [first, shutil.copytree(first, clone / "second")]
    run(first_command(POST_TRAINING, "token create"), clone)
    variable, secret = first_command(POST_TRAINING, "export ").removeprefix("export ").split("=")
    with socket.create_server(("127.0.0.1", 0)) as unused:
        metrics_port = unused.getsockname()[1]
    command = first_command(POST_TRAINING, "hf-diloco syncer").replace("0.0.0.0:29600", "127.0.0.1:0")
    command = command.replace("9400", str(metrics_port)).replace("/mnt/backup/dpo", str(clone / "mirror"))
    run_dir = clone / "runs/dpo"
    processes = [start(f"{command} {PATIENT}", clone, "syncer.log", DIRECT | {variable: secret})]
    try:
        address = wait_until(lambda: status_of(run_dir).get("address"), "the syncer")
        command = first_command(POST_TRAINING, "hf-diloco join").replace("HOST:29600", address)
        command += f" --model_name_or_path {clone / 'base'} --dataset_name pairs --use_cpu true --bf16 false"
        for host in hosts:
            shutil.copy(clone / "secrets/token", host)
        processes.append(start(command, hosts[0], "join.log", DIRECT, forks=True))
        wait_until(lambda: status_of(run_dir)["learners"] or not processes[1].running(), "the first learner", 800)
        alerted = re.search(r"expr: (\w+)", first_block("docs/monitoring.md", "NoProgress"))[1]
        assert f"\n{alerted} " in read_metrics(metrics_port)
        processes.append(start(command, hosts[1], "join.log", DIRECT, forks=True))
        for process in reversed(processes):
            assert process.wait(800) == 0, process.tail()
    finally:
        for process in processes:
            process.kill()
    (coverage,) = status_of(run_dir)["coverage"]
    assert (coverage["num_trained"], coverage["learner_ids"]) == (64, [0, 1])
    for copy in (clone / "mirror/model", *(host / "dpo-out" for host in hosts)):
        assert_same_weights(copy, run_dir / "model", "adapter_model.safetensors")
    names = {}
    exec(first_block(POST_TRAINING, "AutoPeftModel"), names)
    assert any(tensor.any() for name, tensor in names["model"].named_parameters() if "lora_B" in name)
