"""Tests for the rule that rejects updates and resets or excludes learners, with made-up norms and losses."""

import random
import statistics

import pytest

from hf_diloco.protocol.messages import RoundId, Update, Version
from hf_diloco.protocol.syncer.faults.detection import FaultDetector

pytestmark = pytest.mark.fast

NUM_FRAGMENTS = 4


class Rounds:
    """Merges one fragment per step. Learners keep the steps of a rejected update, and obey resets and exclusions."""

    def __init__(self, num_learners, warm_up=40, dataset=""):
        self.detector = FaultDetector(NUM_FRAGMENTS, NUM_FRAGMENTS)
        self.merged_at = {who: [0] * NUM_FRAGMENTS for who in range(num_learners)}
        self.started_at = dict.fromkeys(self.merged_at, 0)
        self.has_new_optimizer = dict.fromkeys(self.merged_at, False)
        self.datasets = dict.fromkeys(self.merged_at, dataset)
        self.found_inflated = set()
        self.rate = lambda who, step: 1.0  # The script has set it, and the norms follow it.
        self.step_examples = {}  # by learner, if they are known
        self.step = 0
        self.actions, self.undecided, self.merged = [], [], []
        self.obeys = True
        self.run(warm_up)

    def run(self, num_steps, scale=lambda who, step: 1.0, loss=lambda who, step: None, problem=lambda who: None):
        for _ in range(num_steps):
            step = self.step = self.step + 1
            index, round_id = step % NUM_FRAGMENTS, RoundId(1, step)
            for who, merged_at in sorted(self.merged_at.items(), reverse=True):
                steps = step - merged_at[index]
                start = self.started_at[who]
                rates = [self.rate(who, step - age) for age in range(steps)]
                update = Update(
                    round=round_id, fragment_index=index, update_id=f"{who}-{start}/{step}", steps=steps, tokens=steps,
                    anchor=Version(1, merged_at[index]), wire_format="fp32", held_seconds=0.0, at_step=step - start,
                    has_new_optimizer=self.has_new_optimizer[who], found_summary_inflated=who in self.found_inflated,
                    min_rate=min(rates), max_rate=max(rates), examples=steps * self.step_examples.get(who, 0),
                )  # fmt: skip
                norm = scale(who, step) * steps**0.75 * statistics.fmean(rates)
                verdict = self.detector.classify(
                    who, update, norm, loss=loss(who, step), problem=problem(who), dataset=self.datasets[who]
                )
                if verdict is None:
                    merged_at[index] = step
                    self.merged.append((who, step))
                    continue
                self.actions.append((who, verdict.action, verdict.reason))
                if verdict.action == "exclude":
                    del self.merged_at[who]
                    self.detector.forget(who)
                elif verdict.resets and self.obeys:
                    merged_at[:] = [step] * NUM_FRAGMENTS
            self.undecided += filter(None, [self.detector.close(round_id)])
        return self

    def restart(self, who, *, has_new_optimizer=True, dataset=""):
        self.datasets[who] = dataset
        self.has_new_optimizer[who] = has_new_optimizer
        self.started_at[who] = self.step
        self.merged_at[who] = [self.step] * NUM_FRAGMENTS
        return self

    @property
    def measures(self):
        return [(who, action) for who, action, _ in self.actions if action != "reject"]

    def num_merged(self, who, after):
        return sum(one == who and step > after for one, step in self.merged)


def faulty(factor, learner_id=1):
    return lambda who, step: factor if who == learner_id else 1.0


def noisy(step):
    return 2.0 + random.Random(step).uniform(-0.1, 0.1)


EXCLUDED = [(1, "reset"), (1, "reset"), (1, "exclude")]


@pytest.mark.parametrize("num_learners", [2, 3, 4])
@pytest.mark.parametrize(("factor", "max_merged"), [(6, 2), (30, 0), (1e6, 0)])
def test_persistent_outlier_is_reset_twice_and_then_excluded(num_learners, factor, max_merged):
    rounds = Rounds(num_learners).run(40, faulty(factor))
    assert rounds.measures == EXCLUDED
    assert {who for who, *_ in rounds.actions} == {1}
    assert rounds.num_merged(1, after=40) <= max_merged
    assert " times " in rounds.actions[-1][2]


@pytest.mark.parametrize("num_learners", [2, 3])
@pytest.mark.parametrize(
    ("part", "factor", "measures"), [(2, 16, []), (32, 8, []), (32, 30, EXCLUDED), (512, 6, EXCLUDED)]
)
def test_small_part_of_a_batch_explains_only_its_own_noise(num_learners, part, factor, measures):
    rounds = Rounds(num_learners, warm_up=0)
    rounds.step_examples = dict.fromkeys(range(num_learners), 512)
    rounds.run(40)
    rounds.step_examples[1] = part
    assert rounds.run(40, faulty(factor)).measures == measures
    assert bool(rounds.actions) == bool(measures)


def test_learner_that_is_faulty_from_the_start_is_excluded():
    assert Rounds(4, warm_up=0).run(40, faulty(10)).measures == EXCLUDED


@pytest.mark.parametrize("num_learners", [2, 4])
def test_larger_steps_of_a_new_optimizer_are_merged_until_the_others_have_forgotten_the_start(num_learners):
    rounds = Rounds(num_learners).restart(1).run(995, faulty(9))
    assert not rounds.actions
    assert not rounds.undecided
    assert rounds.run(20).run(40, faulty(6)).measures == EXCLUDED


@pytest.mark.parametrize(("start", "factor", "measures"), [(20, 6, EXCLUDED), (21, 6, []), (21, 14, EXCLUDED)])
def test_limits_of_the_allowance_for_a_new_optimizer(start, factor, measures):
    assert Rounds(4, warm_up=start).restart(1).run(60, faulty(factor)).measures == measures


@pytest.mark.parametrize("num_learners", [2, 4])
@pytest.mark.parametrize(("factor", "measures"), [(2.5, []), (6, EXCLUDED)])
def test_restart_with_optimizer_state_gets_no_allowance(num_learners, factor, measures):
    assert Rounds(num_learners).restart(1, has_new_optimizer=False).run(60, faulty(factor)).measures == measures


@pytest.mark.parametrize("num_healthy", [1, 3])
@pytest.mark.parametrize(("has_new_optimizer", "factor"), [(False, 5), (True, 16)])
def test_evicted_machine_that_returns_under_new_ids_is_never_merged(num_healthy, has_new_optimizer, factor):
    rounds = Rounds(num_healthy, warm_up=0).run(20, lambda who, step: 10).run(20)
    for who in range(10, 15):
        rounds.restart(who, has_new_optimizer=has_new_optimizer).run(40, faulty(factor, who))
        assert rounds.measures[-1] == (who, "exclude")
    assert {who for who, _ in rounds.merged} == set(range(num_healthy))


@pytest.mark.parametrize(("num_normal", "num_merged"), [(31, 0), (32, 1)])
def test_probation_delays_no_normal_update_and_ends(num_normal, num_merged):
    rounds = Rounds(2).restart(2, has_new_optimizer=False).run(num_normal)
    assert rounds.num_merged(2, after=0) == num_normal
    assert rounds.run(1, faulty(6, 2)).num_merged(2, after=rounds.step - 1) == num_merged


def test_jump_of_a_whole_new_fleet_delays_only_one_update_of_each_fragment():
    rounds = Rounds(2)
    rounds.merged_at.clear()
    rounds.restart(2, has_new_optimizer=False).restart(3, has_new_optimizer=False).run(40, lambda who, step: 6)
    assert rounds.num_merged(2, after=40) == rounds.num_merged(3, after=40) == 40 - NUM_FRAGMENTS


def test_warm_up_of_a_replaced_fleet_is_no_standard_for_its_later_updates():
    rounds = Rounds(2)
    rounds.merged_at.clear()
    assert not rounds.restart(2).restart(3).run(12, lambda who, step: 0.01).run(40).actions


@pytest.mark.parametrize("num_stalled", [1, 2])
@pytest.mark.parametrize(("factor", "is_excluded"), [(1, False), (30, True)])
def test_stalled_optimizers_are_no_standard_for_a_learner_that_refused_their_summary(num_stalled, factor, is_excluded):
    rounds = Rounds(num_stalled).run(40, lambda who, step: 1e-3).restart(5)
    rounds.found_inflated.add(5)
    rounds.run(60, lambda who, step: factor if who == 5 else 1e-3)
    assert ((5, "exclude") in rounds.measures) == bool(rounds.actions) == is_excluded


@pytest.mark.parametrize(("dataset", "factor", "is_excluded"), [("en", 6, True), ("fr", 6, False), ("fr", 14, True)])
def test_first_reader_of_a_dataset_has_the_allowance_of_a_new_optimizer(dataset, factor, is_excluded):
    rounds = settled(2, "en").restart(2, has_new_optimizer=False, dataset=dataset).run(60, faulty(factor, 2))
    assert ((2, "exclude") in rounds.measures) == bool(rounds.actions) == is_excluded


def test_newcomer_is_held_to_the_usual_loss_of_its_dataset():
    rounds = settled(2, "en").restart(2, dataset="en")
    rounds.run(100, loss=with_excess(lambda step: 0.3 * (step - min(rounds.merged_at[2])) ** 2, learner_id=2))
    assert rounds.measures[-1] == (2, "exclude")


@pytest.mark.parametrize(("first", "second"), [("en", "fr"), ("", "")])
def test_newcomer_with_other_or_unknown_data_has_its_own_usual_loss(first, second):
    assert not settled(2, first).restart(2, dataset=second).run(60, loss=with_excess(lambda step: 3, 2)).actions


def test_restarted_syncer_recognizes_a_process_that_started_mid_run():
    rounds = Rounds(4).restart(1).run(40)
    rounds.detector = FaultDetector(NUM_FRAGMENTS, NUM_FRAGMENTS)
    assert not rounds.run(40, faulty(6)).actions
    assert (2, "exclude") in rounds.run(40, faulty(6, learner_id=2)).measures


@pytest.mark.parametrize("num_learners", [1, 2, 4])
def test_corrupted_update_is_never_merged_and_occasional_ones_exclude_no_learner(num_learners):
    rounds = Rounds(num_learners)
    for _ in range(4):
        rounds.run(1, faulty(1e4, 0)).run(50)
        assert (0, rounds.step - 50) not in rounds.merged
        assert rounds.num_merged(0, after=rounds.step - 40) == 40
    assert rounds.measures == [(0, "reset")] * 4


def test_corrupted_update_is_not_merged_when_the_other_learner_slows_down_or_misses_rounds():
    assert not Rounds(2).run(20, lambda who, step: 1e4 if who else 0.1).num_merged(1, after=40)
    rounds = Rounds(2)
    del rounds.merged_at[0]
    assert not rounds.run(12, faulty(1e4)).num_merged(1, after=40)


def test_invalid_updates_exclude_a_learner_only_while_another_is_healthy():
    rounds = Rounds(2)
    for _ in range(3):  # a stretch of bad examples
        rounds.run(20, problem=lambda who: "NaN" if who == 1 else None).run(8)
    assert set(rounds.measures) == {(1, "reset")}
    assert rounds.run(40, problem=lambda who: "NaN" if who == 1 else None).measures[-1] == (1, "exclude")
    for num_learners in (1, 3):
        rounds = Rounds(num_learners).run(60, problem=lambda who: "NaN")
        assert {action for _, action in rounds.measures} == {"reset"}


def test_lost_order_to_reset_is_repeated_and_not_counted():
    rounds = Rounds(3)
    rounds.obeys = False
    rounds.run(1, problem=lambda who: "NaN" if who == 1 else None).run(5 * NUM_FRAGMENTS)
    assert rounds.measures == [(1, "reset")] * 6
    assert not rounds.num_merged(1, after=40)


@pytest.mark.parametrize(
    "scale",
    [
        lambda who, step: 1.2**step,
        lambda who, step: 0.8**step,
        lambda who, step: 1 + 1.5 * who / 3,
        lambda who, step: 0.01 if who < 2 else 1.0,  # half of the learners are no majority
        lambda who, step: 1e-3 if who and step % NUM_FRAGMENTS == 0 else 1.0,  # only one learner trains a fragment
    ],
)
def test_healthy_differences_are_tolerated(scale):
    assert not Rounds(4, warm_up=0).run(100, scale).actions


@pytest.mark.parametrize("num_learners", [1, 2, 4])
def test_jump_of_all_learners_is_accepted(num_learners):
    rounds = Rounds(num_learners).run(20, lambda who, step: 1e3)
    assert rounds.measures == ([(0, "reset")] if num_learners == 1 else [])
    assert all(rounds.num_merged(who, after=50) == 10 for who in range(num_learners))


def with_rates(num_learners, rate):
    rounds = Rounds(num_learners, warm_up=0)
    rounds.rate = rate
    return rounds


@pytest.mark.parametrize("num_learners", [1, 2, 3, 8])
@pytest.mark.parametrize("lead", [0, 1, 3, 40])
@pytest.mark.parametrize(("before", "after"), [(1e-3, 1), (1, 30), (1, 1e-3)])
def test_learners_may_change_their_rates_at_different_steps(num_learners, lead, before, after):
    def rate(who, step):
        return after if step > (40 if who % 3 == 0 else 40 + lead) else before

    rounds = with_rates(num_learners, rate).run(120)
    assert (rounds.actions, rounds.undecided) == ([], [])


def test_new_learner_with_a_higher_rate_than_the_last_round_is_merged():
    rounds = with_rates(2, lambda who, step: 1 if who == 2 else 0.01).run(40)
    assert not rounds.restart(2, has_new_optimizer=False).run(40).actions


@pytest.mark.parametrize(("factor", "measures"), [(5, []), (7, EXCLUDED)])
def test_twice_the_rate_allows_four_times_the_usual_ratio(factor, measures):
    rounds = with_rates(4, lambda who, step: 1 if who == 1 else 0.5).run(40)
    assert rounds.run(40, faulty(factor)).measures == measures


@pytest.mark.parametrize("behind", [set(), {2, 3}, {0, 1, 2, 3}])
def test_outlier_among_learners_with_the_same_rate_is_excluded(behind):
    rounds = with_rates(4, lambda who, step: 0.01 if who in behind or step <= 20 else 1).run(40)
    assert rounds.run(40, faulty(6)).measures == EXCLUDED


def test_corrupted_update_is_not_merged_at_the_step_that_raises_the_rate():
    rounds = with_rates(2, lambda who, step: 0.01 if step <= 40 or who == 0 else 1).run(40).run(1, faulty(100))
    assert rounds.num_merged(1, after=40) == 0


def test_learner_that_returns_with_old_steps_is_not_blamed():
    rounds = Rounds(4)
    merged_at = rounds.merged_at.pop(1)
    rounds.run(40, lambda who, step: 0.01).merged_at[1] = merged_at
    assert not rounds.run(NUM_FRAGMENTS, lambda who, step: 0.5 if who == 1 else 0.01).actions


def test_two_learners_without_a_history_are_told_apart_by_their_losses():
    rounds = Rounds(2, warm_up=0).run(60, faulty(6), loss=lambda who, step: noisy(step) + who)
    assert rounds.measures == EXCLUDED


@pytest.mark.parametrize(("warm_up", "factor", "pair"), [(0, 6, (1, 0)), (40, 0.1, (0, 1))])
def test_two_learners_are_both_merged_if_neither_can_be_blamed(warm_up, factor, pair):
    rounds = Rounds(2, warm_up).run(60, faulty(factor), loss=lambda who, step: noisy(step))
    assert not rounds.actions
    assert rounds.undecided == [pair]


def settled(num_learners=4, dataset=""):
    return Rounds(num_learners, dataset=dataset).run(40, loss=lambda who, step: noisy(4 * step + who))


def with_excess(excess, learner_id=1):
    return lambda who, step: noisy(4 * step + who) + (excess(step) if who == learner_id else 0)


@pytest.mark.parametrize("num_learners", [2, 4])
@pytest.mark.parametrize(("slope", "power", "num_resets"), [(0.3, 2, 2), (0.015, 2, 3), (0.2, 1, 3)])
def test_learner_whose_unmerged_steps_raise_its_loss_is_excluded(num_learners, slope, power, num_resets):
    rounds = settled(num_learners)
    rounds.run(100, loss=with_excess(lambda step: slope * (step - max(80, min(rounds.merged_at[1]))) ** power))
    assert rounds.measures == [(1, "reset")] * num_resets + [(1, "exclude")], "a reset counts once the loss has grown"
    assert {who for who, *_ in rounds.actions} == {1}
    assert "its loss rose from" in rounds.actions[-1][2]
    assert not rounds.num_merged(1, after=92)


def test_learner_whose_loss_recovers_after_a_reset_is_merged_again():
    rounds = settled()
    rounds.run(60, loss=with_excess(lambda step: 0 if rounds.measures else 0.5 * (step - 80)))
    assert rounds.measures == [(1, "reset")]
    assert rounds.num_merged(1, after=rounds.step - 20) == 20


@pytest.mark.parametrize(("excess", "measures"), [(0.5, []), (3, [(1, "reset")])])
def test_harder_data_is_examined_once(excess, measures):
    rounds = settled().run(60, loss=with_excess(lambda step: excess))
    assert rounds.measures == measures
    assert 0 < len(rounds.actions) <= 4 * NUM_FRAGMENTS
    rounds.actions.clear()
    for hard in (2, 1):
        rounds.run(60, loss=with_excess(lambda step: excess, hard))
    assert not rounds.actions


@pytest.mark.parametrize("num_healthy_steps", [40, 300])
def test_hard_data_does_not_hide_a_later_fault(num_healthy_steps):
    rounds = settled().run(8, loss=with_excess(lambda step: 2, learner_id=0))
    rounds.run(num_healthy_steps, loss=with_excess(lambda step: 0))
    rounds.run(400 - num_healthy_steps, loss=with_excess(lambda step: 0.03 * (step - min(rounds.merged_at[1])) ** 2))
    assert rounds.measures[-1] == (1, "exclude")
    assert {who for who, _ in rounds.measures} == {1}


def test_recurring_hard_data_is_examined_less_and_less_often():
    rounds = settled(3).run(1800, loss=with_excess(lambda step: 3 * (step % 100 < 20)))
    assert rounds.measures in ([(1, "reset")] * count for count in (1, 2, 3))
    assert len(rounds.actions) < 0.01 * len(rounds.merged)


def test_spike_of_the_global_model_and_easier_data_of_another_learner_are_no_faults():
    assert not settled().run(60, loss=lambda who, step: noisy(4 * step + who) + 20).actions
    assert not settled(2).run(60, loss=with_excess(lambda step: -1.5)).actions


@pytest.mark.parametrize("length", [1, 2, 3, 5, 8, *range(10, 20), 24])
def test_files_sorted_by_source_exclude_no_learner(length):
    for excess in (
        lambda step: 3 * ((step - 81) // length % 2 == 0),
        lambda step: 6 * ((step - 81) % length) / length,  # each file is sorted by difficulty
        lambda step: 8 * random.Random(f"{length} {step // length}").random() ** 2,
    ):
        rounds = settled(3).run(120, loss=with_excess(excess))
        assert (1, "exclude") not in rounds.measures
        assert rounds.num_merged(1, after=80) >= 60


def test_noisy_losses_of_small_batches_cost_few_updates():
    generator = random.Random(0)
    rounds = Rounds(4).run(2000, loss=lambda who, step: generator.lognormvariate(1, 0.3 if who else 0.02))
    assert not rounds.measures
    assert len(rounds.actions) <= 0.001 * len(rounds.merged)


def test_bound_on_the_norm_survives_a_restart():
    rounds = Rounds(1)
    norms, rounds.detector = rounds.detector.norms, FaultDetector(NUM_FRAGMENTS, NUM_FRAGMENTS)
    rounds.detector.restore(norms[:1], [[], *norms[1:]])
    assert rounds.detector.norms == norms
    assert [action for _, action, _ in rounds.run(1, faulty(1e4, 0)).actions] == ["reject"]
