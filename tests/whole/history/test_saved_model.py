"""Tests for the evaluation of the saved model. The simulation checks it under faults and with several learners."""

import shlex
from pathlib import Path

import pytest
import torch
from in_process_world import World, make_model
from safetensors.torch import load_file
from support.children import wait_until

from hf_diloco.cli.commands.export import export
from hf_diloco.protocol.learner.phases import PhaseTimer
from hf_diloco.protocol.messages import Progress
from hf_diloco.storage.evaluated import stored_weights
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.storage.tape import read_events
from hf_diloco.syncer.monitoring.result import better_model_lines, saved_loss_line, selection_lines, time_lines
from hf_diloco.syncer.phase import Phase
from hf_diloco.syncer.status.accounting import Ledger
from hf_diloco.tools.report.page import page
from hf_diloco.tools.report.timeline import Timeline

pytestmark = pytest.mark.fast


def end_after_one_evaluation(path, *, final_loss, stops):
    """Report a loss of 2 for the initial model, raise all weights by 1, and end the run."""
    world = World(path, num_fragments=1, eval_every=1)
    learner = world.learner(0, steps=100 if stops else 3)
    model = world.models[0]
    assert learner.join()
    learner.step(tokens=8)
    wait_until(lambda: learner._exchange.state.must_evaluate, "the request")
    learner.step(tokens=8)
    assert learner.evaluates()
    weights = learner.global_weights
    wait_until(
        lambda: any(one.weights.digest == weights.digest for one in stored_weights(world.directory.checkpoints)),
        "the checkpoint of the evaluated model",
    )
    learner.report_evaluation(2.0, 2.0)
    for parameter in model.parameters():
        parameter.data += 1
    learner.step(tokens=8)

    def evaluate():
        wait_until(world.directory.model.exists, "the export, which must not wait for the evaluation")
        return final_loss and (final_loss, final_loss)

    if stops:
        StopRequest(world.directory.path).write(60)
        wait_until(lambda: learner.is_suspended, "the stop")
        assert not learner.drain("stopped", 60), "it saves its checkpoint first"
        learner.leave("stopped", permanently=False, preempted=True, evaluate=evaluate)
    else:
        assert learner.finish(evaluate=evaluate)
    world.join()
    return world.directory


def report_of(directory):
    timeline = Timeline().read(read_events(directory.tape))
    timeline.use_totals_of(directory.load_status())
    return page(timeline, "run")


@pytest.mark.parametrize("stops", [False, True])
def test_printed_command_exports_the_model_from_before_a_harmful_ending(tmp_path, stops):
    directory = end_after_one_evaluation(tmp_path / "my runs", final_loss=2.03, stops=stops)
    status = directory.load_status()
    assert saved_loss_line(status) == "Evaluation loss of the saved model: 2.0300"
    assert "<b>2.0300</b><p>evaluation loss of the saved model" in report_of(directory)
    assert len(time_lines(status)) == 1
    assert status.run_seconds > 0
    warning, advice = better_model_lines(status, directory.path)
    assert "whose loss was 2.0000" in warning
    source, target, _, step = shlex.split(advice.partition("hf-diloco export")[2])
    export(Path(source), Path(target), checkpoint=int(step))
    earlier, saved = (load_file(f"{path}/model.safetensors") for path in (target, directory.model))
    trained = [name for name, parameter in make_model().named_parameters() if parameter.requires_grad]
    assert trained
    assert all(torch.allclose(saved[name], earlier[name] + 1, atol=0.01) for name in trained)


def test_loss_and_time_survive_launches_without_training(tmp_path):
    before = end_after_one_evaluation(tmp_path, final_loss=2.01, stops=True).load_status()
    # The first launch finds the evaluation on the tape, and the second in the checkpoint.
    for _ in range(2):
        world = World(tmp_path, num_fragments=1, eval_every=1)
        wait_until(lambda world=world: world.syncer.phase is Phase.RUNNING, "the resume")
        world.syncer.stop()
        world.join()
        status = world.directory.load_status()
        assert (status.saved_model_loss, status.run_seconds) == (2.01, before.run_seconds)


def test_small_rise_is_no_warning(tmp_path):
    status = end_after_one_evaluation(tmp_path, final_loss=2.01, stops=False).load_status()
    assert (status.saved_model_loss, status.better_model) == (2.01, None)


def test_earlier_loss_is_not_passed_off_as_that_of_the_saved_model(tmp_path):
    directory = end_after_one_evaluation(tmp_path, final_loss=None, stops=False)
    assert "saved model: unknown" in saved_loss_line(directory.load_status())
    assert "<b>unknown</b><p>evaluation loss of the saved model" in report_of(directory)
    lowest, advice = selection_lines(directory.load_status(), directory.model)
    assert lowest.startswith("Lowest loss: 2.0000")
    assert "kept the evaluated weights" in advice


def test_times_are_summed_over_the_processes_of_a_learner():
    ledger = Ledger(num_fragments=1)
    trained, idle = PhaseTimer(opened_at=100), PhaseTimer(opened_at=195)
    trained.begin(110)
    trained.begin(150)  # after a wait for data
    trained.stepped_at = 170
    for process, timer in {"a": trained, "b": idle}.items():
        ledger.account(3).connect(process)
        report = Progress(global_step=1, steps=1, tokens=1, step_seconds=1, phase_seconds=timer.seconds(200))
        ledger.account(3).report(report)
    expected = "Learner 3 spent 0:00:15 from joining to its first step, 0:01:00 training and 0:00:30 finishing"
    assert time_lines(ledger.status({}, 0.0)) == [expected]


def test_new_process_knows_of_its_peers_before_it_has_seen_a_merge(tmp_path):
    world = World(tmp_path, num_fragments=1, expected_learners=1)
    first, second = world.learner(0, steps=100), world.learner(1, steps=100)
    assert first.join()
    assert not first.has_peers
    assert second.join()
    assert second.has_peers, "otherwise its script evaluates its local model, and reports that as the global one"
    for learner in (first, second):
        learner.leave("stopped")
    world.join()
