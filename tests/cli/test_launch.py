"""Tests that `hf-diloco launch` always exits, reports the outcome and cleans up its processes."""

import os
import re
import signal

import psutil
import pytest
from safetensors.torch import load_file
from support.children import running_children, wait_until

from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.tape import read_tape

pytestmark = pytest.mark.distributed


def test_successful_run_saves_a_loadable_model(launch):
    run = launch("--steps", 20, "--help-me=1", RANK="3", WORLD_SIZE="4", MASTER_ADDR="nowhere")
    assert run.wait() == 0, run.text()
    run.assert_nothing_left()
    output = run.output.read_text()
    assert "The run has finished" in output
    assert "mean participants" in output
    assert "model: run/model" in output.splitlines(), "from the working directory, as that is shorter"
    at_the_end = output.rpartition("finished · step")[2]
    assert at_the_end.count(" tokens merged") == 2
    assert " pending" not in at_the_end
    assert "lost tokens" not in at_the_end
    import transformers

    transformers.AutoModelForCausalLM.from_pretrained(run.directory.model)
    for learner_id in (0, 1):
        log = (run.directory.logs / f"learner-{learner_id}.log").read_text()
        assert f"arguments --steps 20 --help-me=1 of learner {learner_id} of 2, world size 1" in log
    token = run.directory.token.read_text().strip()
    assert not [log.name for log in run.logs() if token in log.read_text(errors="replace")]


@pytest.mark.long
def test_ctrl_c_saves_and_stops_the_run(launch):
    master, slave = os.openpty()
    try:
        run = launch("--steps", 100_000, terminal=slave)
        run.until_training()
        os.write(master, b"\x03")
        assert run.wait() == 1, run.text()
    finally:
        os.close(master)
        os.close(slave)
    run.assert_nothing_left()
    run.assert_drained_and_saved()


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may make a pid namespace")
def test_sigterm_saves_the_run_when_launched_as_pid_1(launch):
    run = launch("--steps", 100_000, prefix=("unshare", "--pid", "--fork", "--mount-proc", "--kill-child"))
    run.until_training()
    (first,) = psutil.Process(run.pid).children()
    first.terminate()
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    run.assert_drained_and_saved()


@pytest.mark.long
def test_model_is_saved_when_all_learners_are_preempted(launch):
    run = launch("--steps", 100_000)
    run.until_training()
    for process in run.trainers():
        process.terminate()
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    run.assert_drained_and_saved()


@pytest.mark.long
def test_syncer_restarts_and_its_warnings_are_shown(launch):
    """Check that the syncer is restarted even without `--restart`, and that its warnings are shown on exit."""
    run = launch("--steps", 100_000, "--batch-norm")
    run.until_training()
    wait_until(lambda: '"kind": "state"' in run.directory.tape.read_text(), "the running statistics")
    psutil.Process(run.directory.read_status()["pid"]).kill()
    wait_until(lambda: len(run.joins(0)) == 2, "the learners to find the syncer again")
    assert len(set(run.joins(0))) == 1, "the learners were kept alive"
    for process in run.trainers():
        process.kill()
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    output = run.output.read_text()
    assert "The syncer failed (killed by SIGKILL, possibly out of memory)." in output
    assert "The syncer is restarting." in output
    assert load_file(run.directory.model / "model.safetensors")["batch_norm.running_mean"].any(), run.text()
    assert "Warning: The architecture (Normalized) is not a Transformers" in output, run.text()


@pytest.mark.long
def test_ctrl_c_during_startup_leaves_no_process(launch):
    run = launch("--steps", 100_000, forks=False)  # the signal arrives during the imports
    wait_until(lambda: "Run directory" in run.output.read_text(), "the start")
    run.signal(signal.SIGINT)
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()


@pytest.mark.long
def test_killing_launch_leaves_no_process(launch):
    run = launch("--steps", 100_000)
    run.until_training()
    run.kill()
    run.assert_nothing_left(120)
    assert (run.directory.model / "model.safetensors").exists(), run.text()


@pytest.mark.long
@pytest.mark.parametrize("twice", [False, True])
def test_script_that_ignores_signals_is_killed(launch, twice):
    """Check that the script is killed after the shutdown timeout, or on a second Ctrl-C."""
    run = launch("--deaf", options=("--grace-seconds", 600 if twice else 5))
    wait_until(lambda: len(run.trainers()) == 2, "the scripts")
    wait_until(lambda: "deaf" in (run.directory.logs / "learner-0.log").read_text(), "a deaf script")
    run.signal(signal.SIGTERM)
    if twice:
        wait_until(lambda: "Stopping the learners" in run.output.read_text(), "the first to be taken notice of")
        with pytest.raises(AssertionError, match="did not end"):
            run.wait(2)  # longer than the interval in which two signals count as one
        run.signal(signal.SIGTERM)
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()


def launch_and_kill_learner_1(launch, tmp_path, *words, until, **settings):
    """Start a short run and kill learner 1. The run cannot finish before the launcher has printed ``until``."""
    gates = [tmp_path / f"gate-{learner_id}-30" for learner_id in (0, 1)]
    for gate in gates:
        gate.touch()
    run = launch("--steps", 60, *words, **settings)
    run.until_training(num_merges=0)
    run.trainer(1).kill()
    wait_until(lambda: until in run.output.read_text(), until)
    for gate in gates:
        gate.unlink()
    return run


@pytest.mark.long
def test_run_finishes_after_one_learner_is_killed(launch, tmp_path):
    run = launch_and_kill_learner_1(launch, tmp_path, until="Learner 1 failed")
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    output = run.output.read_text()
    assert "Learner 1 failed (" in output
    assert "The run has finished" in output, run.text()
    assert "Learner 1 failed: killed by SIGKILL" in output
    assert "Learner 0 exited (exit code 0)" in output


@pytest.mark.long
def test_scripts_that_never_join_are_reported(launch):
    run = launch("--without-us")
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    output = run.output.read_text()
    assert "waiting for learners (0 of 2 ready)" in output
    assert "No learner ever joined the run" in output
    assert "with DiLoCo(...) as diloco:" in output.replace("\n", " ")


@pytest.mark.long
def test_training_starts_without_a_learner_that_has_failed(launch):
    run = launch("--steps", 20, "--other-model-at", 1, options=("--start-timeout-seconds", 3600))
    assert run.wait() == 1, run.text()
    output = run.output.read_text()
    assert "Learner 1 was rejected: " in output or "Learner 0 was rejected: " in output  # whichever joined second
    assert "Training starts without it" in output
    assert run.directory.load_status().state == "finished"
    run.assert_nothing_left()


@pytest.mark.long
def test_run_ends_when_all_scripts_fail(launch):
    run = launch("--fail")
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    output = run.output.read_text()
    assert "Learner 0 failed (exit code 1)" in output
    assert "a mistake in the script" in output  # its last lines
    first, said, rest = output.partition("No launched learner is left")  # covers both if they failed together
    assert said
    assert first.count("The other learners continue") <= 1
    assert "The other learners continue" not in rest
    assert "model: none" in output


@pytest.mark.long
def test_exit_code_says_that_a_restart_would_not_help(launch):
    run = launch("--refused", options=("--restart",))
    assert run.wait() == 78, run.text()
    run.assert_nothing_left()


@pytest.mark.long
def test_dead_processes_are_restarted(launch):
    """Kill a learner and then the syncer, and check that training continues."""
    run = launch("--steps", 100_000, "--slow", options=("--restart",))
    run.until_training()
    run.trainer(1).kill()
    wait_until(lambda: len(set(run.joins(1))) == 2, "the learner to come back")
    wait_until(lambda: [who.name() for who in running_children()].count("hfd-standby") == 1, "its standby process")
    run.trainer(1).kill()
    wait_until(lambda: len(set(run.joins(1))) == 3, "the standby process to take over")
    address = run.directory.read_status()["address"]
    psutil.Process(run.directory.read_status()["pid"]).kill()
    wait_until(lambda: len(run.joins(0)) == 2, "the learners to find the syncer again")
    run.until_training()
    run.signal(signal.SIGTERM)
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    output = run.output.read_text()
    assert "Learner 1 failed (killed by SIGKILL, possibly out of memory). See " in output
    assert "Learner 1 is restarting." in output
    assert re.search("learner 1: .* tokens merged.*, restarts 2", output)
    assert "The syncer failed (killed by SIGKILL, possibly out of memory). See " in output
    assert "The syncer is restarting." in output
    assert "Restart 2 of" not in output, "both had been merged: they need not wait"
    assert "syncer restarts 1" in output
    assert run.directory.read_status()["address"] == address
    assert len(set(run.joins(0))) == 1, "the learners were kept alive"


@pytest.mark.long
def test_restarting_learner_is_cancelled_when_run_finishes(launch, tmp_path):
    """Check that a restarted learner is cancelled if the run finishes before it has connected."""
    run = launch_and_kill_learner_1(launch, tmp_path, "--one-life", options=("--restart",), until="is restarting")
    assert run.wait() == 0, run.text()
    run.assert_nothing_left()
    assert "Learner 1 was cancelled: the run finished before it connected." in run.output.read_text(), run.text()


@pytest.mark.long
def test_restarts_stop_after_repeated_failures(launch):
    run = launch("--fail", options=("--max-restarts", 1))
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    output = run.output.read_text()
    for learner_id in (0, 1):
        died = f"Learner {learner_id} failed (exit code 1)"
        assert f"{died}. The last lines" in output
        assert f"{died}. Not restarting: --max-restarts 1 is reached." in output
        assert (run.directory.logs / f"learner-{learner_id}.log").read_text().count("a mistake in the script") == 2
    assert "a mistake in the script" in output


@pytest.mark.long
def test_stopped_run_resumes(launch):
    run = launch("--steps", 150, "--slow")
    run.until_training()
    for number in (signal.SIGTERM, signal.SIGINT):  # two simultaneous signals count as one stop request
        run.signal(number)
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    run.assert_drained_and_saved()
    step = latest_run(run.directory).facts.outer_step
    assert step > 0
    assert "To resume the run: cd " in (log := (run.directory.logs / "syncer.log").read_text())
    assert "--print-log" not in log
    run = launch("--steps", 150, "--slow", options=("--resume",))
    assert run.wait() == 0, run.text()
    run.assert_nothing_left()
    tape = read_tape(run.directory.tape)
    began_again = [number for number, line in enumerate(tape) if line["kind"] == "start"][1]
    assert min(line["version"][1] for line in tape[began_again:] if line["kind"] == "round") >= step
    assert "The run has finished" in run.output.read_text()
    assert "before the last step" not in run.output.read_text()
    run = launch("--steps", 150, "--slow", options=("--resume",))
    assert run.wait() == 0, run.text()
    assert "has ended; its global model is in" in run.output.read_text()
    assert run.directory.read_status()["state"] == "finished"  # and `hf-diloco status` still says so


def test_syncer_startup_failure_is_reported(launch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys\nif 'syncer' in sys.argv: sys.exit('no syncer today')\n")
    run = launch("--steps", 10, forks=False, PYTHONPATH=str(tmp_path))
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    assert "no syncer today" in run.output.read_text()


@pytest.mark.long
def test_single_and_multi_process_learners_train_together(launch, tmp_path):
    """Launch a single-process and a multi-process learner from `accelerate config` files.

    Also check that the whole learner is restarted when one of its ranks dies, and that signals reach all ranks.
    """
    text = "compute_environment: LOCAL_MACHINE\ndistributed_type: '{}'\nuse_cpu: true\nnum_processes: {}\n"
    options = ["--restart"]
    for kind, num_processes in (("NO", 1), ("MULTI_CPU", 2)):
        path = tmp_path / f"{num_processes}.yaml"
        path.write_text(text.format(kind, num_processes))
        options += ["--accelerate-config", path]
    outer_job = {"RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "3", "MASTER_ADDR": "nowhere", "SLURM_PROCID": "3"}
    run = launch("--steps", 100_000, "--slow", options=tuple(options), **outer_job)
    run.until_training()
    assert "Starting 2 learners: 3 processes on the CPU" in run.output.read_text()
    for learner_id, world in ((0, 1), (1, 2)):
        log = (run.directory.logs / f"learner-{learner_id}.log").read_text()
        assert log.count(f"of learner {learner_id} of 2, world size {world}\n") == world
    before = run.joins(1)
    run.trainer(1, rank=1).kill()
    (again,) = wait_until(lambda: set(run.joins(1)) - set(before), "learner 1 to be back")
    wait_until(lambda: any(again in update_id for update_id in run.merged()), "it to be merged")
    assert len(set(run.joins(0))) == 1, "learner 0 is unaffected"
    assert len(run.trainers()) == 3
    run.signal(signal.SIGTERM)
    assert run.wait() == 1, run.text()
    run.assert_nothing_left()
    leave_reasons = {line["learner_id"]: line["reason"] for line in run.leaves()}  # learner 1 left twice
    for learner_id in (0, 1):
        assert "told to stop" in leave_reasons[learner_id]
        assert f"Learner {learner_id} exited (exit code 0)." in run.output.read_text(), run.text()
        assert list((run.path / "out" / f"learner-{learner_id}").glob("checkpoint-*/optimizer.pt")), run.text()


@pytest.mark.long
def test_training_continues_when_the_log_disk_is_full(launch, small_disk, tmp_path):
    """Fill the log disk, then kill the launcher and check that the learners still shut down gracefully and save."""
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "logs").symlink_to(small_disk.path)
    run = launch("--steps", 100_000, "--slow", "--chatty")
    run.until_training()
    small_disk.fill()
    merges = run.directory.read_status()["merges"]
    wait_until(lambda: run.directory.read_status()["merges"] > merges + 10, "merges while the disk is full")
    assert len(run.trainers()) == 2
    run.kill()
    run.assert_nothing_left(120)
    for learner_id in (0, 1):
        assert list((tmp_path / "out" / f"learner-{learner_id}").glob("checkpoint-*/optimizer.pt")), run.text()
    assert (run.directory.model / "model.safetensors").exists(), run.text()
