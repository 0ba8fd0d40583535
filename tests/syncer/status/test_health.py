"""Tests for the warnings about missed merges, lost tokens and loss spikes."""

import math
import random
from types import SimpleNamespace

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.launcher.outcome import RunResult, caveats
from hf_diloco.protocol.messages import Version
from hf_diloco.protocol.syncer.faults.detection import Verdict
from hf_diloco.protocol.syncer.faults.loss_spikes import RecoveryDetector, Spike, SpikeDetector
from hf_diloco.protocol.syncer.membership.member_states import Activity, Connection, Instruction
from hf_diloco.protocol.syncer.membership.members import HeldFragment, Member, Members
from hf_diloco.storage import events
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.syncer.monitoring.formatting import brief_lines
from hf_diloco.syncer.status.accounting import Ledger
from hf_diloco.syncer.status.health import RunHealth

pytestmark = pytest.mark.fast

NUM_FRAGMENTS, STEP_SECONDS = 8, 30.0


class Run:
    """Four learners, and a merge of one fragment at each step."""

    def __init__(self, path, **settings):
        self.warnings, self.ledger = [], Ledger(NUM_FRAGMENTS)
        self.members = [
            Member(
                who,
                "a",
                [HeldFragment() for _ in range(NUM_FRAGMENTS)],
                instruction=Instruction.TRAIN,
                num_held=NUM_FRAGMENTS,
            )
            for who in range(4)
        ]
        for member in self.members:
            member.step_seconds = STEP_SECONDS
        tape = SimpleNamespace(warn=self.warnings.append)
        self.health = RunHealth(SyncerConfig(sync_every=8, **settings), self.ledger, tape, RunDirectory(path))

    def train(self, merged=range(4), loss=lambda step: None):
        participants = [events.Participant(learner_id=who, update_id="a/1", steps=8, tokens=8) for who in merged]
        members = Members(SyncerConfig())
        members.update(enumerate(self.members))
        for step in range(1, 101):
            for member in self.members:
                member.steps = int(step * STEP_SECONDS / member.step_seconds)
                member.progressed_at = member.steps * member.step_seconds
                self.ledger.account(member.learner_id).loss = loss(step)
            at, index = Version(1, step), step % NUM_FRAGMENTS
            merge = events.Round(round=at, fragment_index=index, version=at, digest="", participants=participants)
            members.refresh(step * STEP_SECONDS)
            self.health.record_merge(merge, members, step * STEP_SECONDS)
            self.health.spikes.poll(step * STEP_SECONDS)
        self.health.describe(status := Status(state="training"))
        return status


def shown(status):
    """Return the lines of the summary, which the terminal must also show."""
    summary = caveats(RunResult(finished=False, failed_learners={}, model_dir=None, resumable=True), status, [])
    terminal = " ".join(" ".join(brief_lines(status)).split())
    assert all(line in terminal for line in summary)
    return summary


@pytest.mark.parametrize(
    ("settings", "changes", "remedy"),
    [
        ({"max_grace_seconds": 10.0}, {}, "--max-grace-seconds"),
        ({}, {"step_seconds": 3 * STEP_SECONDS}, "smaller batch"),
        ({}, {"fragments": [HeldFragment(reachable=False)] * NUM_FRAGMENTS}, "--advertise"),
        ({}, {}, "hf-diloco doctor"),
    ],
)
def test_missed_merges_are_explained_once(tmp_path, settings, changes, remedy):
    run = Run(tmp_path, **settings)
    for member in run.members[2:]:
        vars(member).update(changes)
    status = run.train(merged=(0, 1))
    assert status.participation == 0.5
    assert ["Learners 2, 3 missed" in text and remedy in text for text in run.warnings + shown(status)] == [True, True]


@pytest.mark.parametrize(
    "changes",
    [
        {"connection": Connection.ABSENT},
        {"activity": Activity.FINISHED},
        {"num_held": 0},
        {"step_seconds": 10 * STEP_SECONDS},
    ],
)
def test_learners_with_nothing_to_merge_or_with_faults_miss_no_merge(tmp_path, changes):
    run = Run(tmp_path)
    vars(run.members[2]).update(changes)
    run.ledger.account(3).refuse(Verdict("reject", "too large"), math.inf)
    status = run.train(merged=(0, 1))
    assert (status.participation, run.warnings, shown(status)) == (1.0, [], [])


@pytest.mark.parametrize(
    ("reasons", "remedy"),
    [
        ({"interrupted": 300, "fault": 100}, "SIGTERM"),
        ({"fault": 400}, "faulty"),
        ({"overwritten": 400}, "--on-arrival carry"),
        ({"apart": 400}, "no fault of the machine"),
        ({"slow_link": 400}, "faster link"),
        ({}, "not recorded"),
        ({"of a later release": 400}, "not recorded"),
    ],
)
def test_lost_tokens_are_explained_but_pending_ones_are_not(reasons, remedy):
    learner = LearnerStatus(tokens_trained=2000, tokens_merged=600, tokens_lost=400, tokens_lost_by_reason=reasons)
    status = Status(state="training", outer_step=100, sync_every=24, learners=[learner])
    (line,) = shown(status)
    assert line.startswith("Only 60% of the trained tokens")
    assert remedy in line
    learner.tokens_lost = 20
    assert shown(status) == []


@pytest.mark.parametrize(
    ("kept", "advice"),
    [
        ({"hourly": [10], "checkpoints": [50, 55, 62]}, "-to 50. That checkpoint is kept until"),
        ({"joint": [20, 40], "checkpoints": [62]}, "--rollback-to 40."),
        ({"checkpoints": [55, 60, 62]}, "--rollback-to 55."),
        ({"checkpoints": [62]}, "No checkpoint from before"),
    ],
)
def test_spike_names_a_checkpoint_from_before_its_cause(tmp_path, kept, advice):
    for kind, steps in kept.items():
        for step in steps:
            (tmp_path / kind / f"step-{step:08d}").mkdir(parents=True)
    run = Run(tmp_path)
    assert run.train(loss=lambda step: 2.0 - 1e-5 * step + 0.7 * (step > 60)).loss_spikes == 1
    (warning,) = run.warnings
    assert "from 2 to 2.7 since step 60" in warning
    assert advice in warning


@pytest.mark.parametrize(("rest", "is_lasting"), [(0.09, False), (0.11, True)])
def test_spike_lasts_until_the_loss_is_within_five_percent_of_its_earlier_level(tmp_path, rest, is_lasting):
    status = Run(tmp_path).train(loss=lambda step: 2.0 - 1e-5 * step + (40 < step < 60) + rest * (step >= 60))
    assert status.loss_spikes == 1
    assert bool(status.lasting_spike) is (tmp_path / "spike.json").exists() is is_lasting


def test_neither_one_easy_batch_nor_the_departure_of_hard_data_ends_a_spike():
    recovery = RecoveryDetector(Spike(3.0, 4.0, 10, usual_by_learner={0: 1.0, 1: 5.0}))
    assert not any(recovery.add({0: loss}) for loss in [2.0, 2.1, 2.2, 2.3, *[1.0] * 9, 2.4, None, math.nan])


def spikes_of(loss, num_learners):
    detector, rng = SpikeDetector(), random.Random(0)
    found = (detector.add(step, {who: loss(who, step, rng) for who in range(num_learners)}) for step in range(500))
    return [spike.last_usual_step for spike in found if spike]


def falling(step, rng):
    return 2 + 8 * math.exp(-step / 15) + rng.gauss(0, 0.03)


@pytest.mark.parametrize("num_learners", [1, 4])
def test_each_spike_is_reported_once(num_learners):
    def loss(who, step, rng):
        return who + falling(step, rng) + 4 * (60 < step < 90 or 300 < step < 310)

    assert spikes_of(loss, num_learners) == pytest.approx([60, 300], abs=2)


def test_spike_is_found_although_the_syncer_restarts_twice_before_it():
    first = SpikeDetector()
    for step in range(0, 200, 10):
        first.add(step, dict.fromkeys((0, 1), 2 - 1e-5 * step))
    third = SpikeDetector(SpikeDetector(first.snapshot(195)).snapshot(195))
    *_, spike = (third.add(step, dict.fromkeys((0, 1), step / 100)) for step in (300, 310, 320))
    assert spike.last_usual_step == 195


@pytest.mark.parametrize("joins_at", [195, 201])
def test_learner_that_has_just_joined_does_not_hide_a_spike(joins_at):
    def loss(who, step, rng):
        return None if who == 2 and step < joins_at else falling(step, rng) + (step > 200)

    assert spikes_of(loss, 3) == pytest.approx([200], abs=2)


def spikes_in_fleet(ids, loss, dataset=lambda site, step: "", restarts_at=None):
    """Return the spikes of sites whose learners have the ``ids`` of a step. Each reports a loss every ten steps."""
    detector, rng, found = SpikeDetector(), random.Random(0), []
    for step in range(0, 1500, 10):
        if step == restarts_at:
            detector = SpikeDetector(detector.snapshot(step - 10), detector.datasets)
        sites = {who: site for site, who in enumerate(ids(step))}
        losses = {who: loss(site, step) + rng.gauss(0, 0.02) for who, site in sites.items()}
        found.append(detector.add(step, losses, {who: dataset(site, step) for who, site in sites.items()}))
    assert len(detector.datasets) <= 64 + len(sites)
    return [spike.last_usual_step for spike in found if spike]


REPLACEMENTS = {
    "one shortly before": lambda step: (0, 1 if step < 460 else 2),
    "one after a gap": lambda step: (0, 1) if step < 300 else (0,) if step < 490 else (0, 2),
    "all during the spike": lambda step: (0, 1) if step < 520 else (2, 3),
    "all every 30 steps": lambda step: (step // 30, 100 + step // 30),
}


@pytest.mark.parametrize("ids", REPLACEMENTS.values(), ids=REPLACEMENTS)
@pytest.mark.parametrize(("names", "gap"), [("aa", 0), ("ab", 3), (("", ""), 0), (("", ""), 3)])
def test_replacements_neither_hide_nor_cause_a_spike(ids, names, gap):
    def spikes(rise):
        return spikes_in_fleet(ids, lambda site, step: 3 + gap * site + rise * (step > 500), lambda at, _: names[at])

    assert spikes(1.6) == pytest.approx([500], abs=20)
    assert spikes(0) == []


@pytest.mark.parametrize("name", ["a", ""])
def test_spike_is_found_after_a_resume_on_new_machines(name):
    ids = REPLACEMENTS["all during the spike"]
    steps = spikes_in_fleet(ids, lambda _, step: 3 + 1.6 * (step >= 520), lambda *_: name, restarts_at=520)
    assert steps == pytest.approx([510], abs=20)


@pytest.mark.parametrize(("names", "expected"), [("ab", [700]), (("", ""), [490, 700])])
def test_harder_stage_does_not_hide_a_spike_and_is_none_if_its_dataset_is_known(names, expected):
    def loss(site, step):
        return 2 + (step >= 500) + (step > 700)

    steps = spikes_in_fleet(lambda _: (0, 1), loss, lambda _, step: names[step >= 500], restarts_at=500)
    assert steps == pytest.approx(expected, abs=20)


def test_new_sites_with_harder_unknown_data_are_no_spike():
    assert spikes_in_fleet(lambda step: range(1 if step < 500 else 5), lambda site, _: 5 if site else 2) == []


@pytest.mark.parametrize(("dataset", "has_passed"), [("easy", False), ("hard", True), ("new", False)])
def test_replacement_ends_a_spike_only_at_the_usual_loss_of_its_dataset(dataset, has_passed):
    recovery = RecoveryDetector(Spike(3.0, 4.0, 10, {0: 1.0, 1: 5.0}, {"easy": 1.0, "hard": 5.0}))
    assert any(recovery.add({7: 2 + 0.01 * step}, {7: dataset}) for step in range(9)) == has_passed


def test_gradual_divergence_is_reported():
    steps = spikes_of(lambda who, step, rng: falling(step, rng) + 0.05 * max(step - 200, 0), 4)
    assert steps == pytest.approx([200], abs=3)


@pytest.mark.parametrize("num_learners", [1, 2, 4])
@pytest.mark.parametrize(
    "loss",
    [
        pytest.param(lambda who, step, rng: falling(step, rng) + 9 * (step == 200), id="one bad batch"),
        pytest.param(lambda who, step, rng: falling(step, rng) + (who == 0 and step > 200), id="harder data on one"),
        pytest.param(lambda who, step, rng: rng.lognormvariate(-1, 1), id="small batches"),
        pytest.param(lambda who, step, rng: rng.gauss(0, 0.001) + 0.05 * (step > 200), id="close to zero"),
        pytest.param(lambda who, step, rng: rng.choice([None, math.nan, 2.0]), id="unknown"),
    ],
)
def test_healthy_losses_are_no_spike(loss, num_learners):
    assert spikes_of(loss, num_learners) == []
