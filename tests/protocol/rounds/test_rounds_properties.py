"""Property-based tests of the protocol, using random event sequences and simulated faults."""

import pytest
from hypothesis import HealthCheck, event, given, settings
from hypothesis import strategies as st
from rounds_by_hand import make_progress, make_update, unanswered
from rounds_learner import Speed, make_hello
from rounds_oracle import Oracle
from rounds_world import NOTHING, World

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages import RoundId, Version
from hf_diloco.protocol.syncer.membership.member_states import (
    RELEASED,
    Connection,
)
from hf_diloco.protocol.syncer.membership.roster import Recovered

pytestmark = pytest.mark.fast

relaxed = settings(suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large])


# Arbitrary events

NUM_FRAGMENTS = 3
raw_configs = st.builds(
    SyncerConfig,
    num_fragments=st.just(NUM_FRAGMENTS),
    sync_every=st.integers(2, 5),
    min_quorum=st.integers(1, 3),
    expected_learners=st.just(3),
    start_timeout_seconds=st.sampled_from([0.0, 5.0]),
    overlap_steps=st.integers(1, 3),
    max_grace_seconds=st.sampled_from([0.0, 2.0]),
    finish_wait_seconds=st.just(20.0),
    on_arrival=st.sampled_from(["carry", "overwrite"]),
)
# Each event is four bytes: its type, a learner, and two numbers that select valid or invalid arguments.
raw_bytes = st.binary(min_size=200, max_size=900)


def apply_event(what: int, who: int, a: int, b: int, oracle: Oracle, steps: dict[int, int]) -> None:
    if what >= 20:
        what, who, a, b = make_sensible(what, who, a, b, oracle)
    rounds = oracle.rounds
    current = oracle.rounds.current
    seen = oracle.learners.get(who)
    fragment = a % (NUM_FRAGMENTS + 1) if b == 7 else a % NUM_FRAGMENTS
    if what <= 1:
        held = [(), tuple(current), (NOTHING,) * NUM_FRAGMENTS, tuple(current[:1])][b % 4]
        oracle.deliver(who, make_hello(f"{a // 4}", a, held))
    elif what == 2:
        oracle.deliver(who, ms.Leaving(reason="") if a >= 5 else ms.Goodbye(reason="", for_good=a == 0))
    elif what == 3:
        oracle.apply(rounds.saved)
    elif what <= 7:
        steps[who] = steps.get(who, 0) + a % 3
        seconds = [0.0, 1e-320, 1e9, 0.5, 1.0, 1.0, 1.0, 1.0][b]
        oracle.deliver(who, make_progress(rounds.outer_step + b - 3, steps[who], seconds, what == 4 and b == 0))
    elif what <= 12:
        open_ids = [round.id for round in rounds.open_rounds.opened.values()]
        choice = [*open_ids, *oracle.known_rounds[-3:], RoundId(1, 10**6)] if a == 7 else open_ids or [RoundId(1, 1)]
        round_id = choice[b % len(choice)]
        fragments = {round.id: round.fragment_index for round in rounds.open_rounds.opened.values()}
        anchor = seen.versions[0] if seen and seen.versions[0] and a == 1 else current[fragments.get(round_id, 0)]
        index = fragment if a == 6 else fragments.get(round_id, fragment)
        oracle.deliver(who, make_update(round_id, index, f"{who}/{round_id.number}", a, anchor, b * 0.3))
    elif what <= 14 and oracle.merging:
        merge = oracle.merging.pop(a % len(oracle.merging))
        oracle.apply(lambda now: rounds.merged(merge.round, now))
    elif what <= 17:
        in_flight = [f for f in range(NUM_FRAGMENTS) if seen and seen.in_flight[f]]
        index = in_flight[a % len(in_flight)] if in_flight else fragment
        version = (seen.in_flight[index] if in_flight else None) or Version(1, a)
        oracle.deliver(who, ms.Applied(fragment_index=index, version=version, digest=""))
    elif what == 18 and a > 5:
        oracle.deliver(who, ms.NeedFull(fragment_index=fragment))
    elif what == 18:
        oracle.apply(rounds.saved if a == 5 else lambda now: rounds.merged(RoundId(1, b), now))
    else:
        oracle.now = rounds.wake_at if a < 4 and rounds.wake_at else oracle.now + [0.1, 1.0, 15.0, 40.0][b % 4]
        oracle.apply(rounds.tick)


def make_sensible(what: int, who: int, a: int, b: int, oracle: Oracle) -> tuple[int, int, int, int]:
    """Map a random event to one that is usually valid in the current state, so that the run makes progress."""
    if what < 34:
        open_rounds = [round for round in oracle.rounds.open_rounds.opened.values() if round.collecting]
        waiting = [(n, who) for n, r in enumerate(open_rounds) for who in unanswered(oracle.rounds, r)]
        if waiting and what < 30:
            n, who = waiting[a % len(waiting)]
            return 8, who, (2, 2, 3, 4, 1, 0, 5, 6)[b], n
        return 13, who, a, b
    if what < 44:
        owing = [(who, seen) for who, seen in sorted(oracle.learners.items()) if any(seen.in_flight)]
        return (15, owing[a % len(owing)][0], b, b) if owing else (6, who, 1, 4)
    return 6, who, 1 + a % 2, 3 + b % 3


def training_oracle(config: SyncerConfig, recovered: Recovered | None) -> Oracle:
    """Return an oracle with three learners that are already training."""
    oracle = Oracle(config, recovered)
    held = tuple(recovered.held) if recovered else ()
    for who in range(3):
        oracle.deliver(who, make_hello("0", held=held))
    oracle.apply(oracle.rounds.saved)
    for who in range(3):
        for index in range(NUM_FRAGMENTS):
            version = oracle.rounds.current[index]
            oracle.deliver(who, ms.Applied(fragment_index=index, version=version, digest=""))
        oracle.deliver(who, make_progress(1, 1, 1.0, finished=False))
    return oracle


recoveries = st.builds(
    Recovered,
    held=st.lists(st.builds(Version, st.just(1), st.integers(0, 9)), min_size=NUM_FRAGMENTS, max_size=NUM_FRAGMENTS),
    merged=st.lists(
        st.dictionaries(st.integers(0, 2), st.just("before")), min_size=NUM_FRAGMENTS, max_size=NUM_FRAGMENTS
    ),
    known_learners=st.sets(st.integers(0, 2)),
    gone_learners=st.sets(st.integers(0, 3)),
    started=st.booleans(),
    ended=st.sampled_from([False, False, False, True]),
)


@st.composite
def sequences(draw):
    """Generate a new or recovered state machine and a byte-encoded sequence of events."""
    config, recovered = draw(raw_configs), draw(st.none() | recoveries)
    oracle = training_oracle(config, recovered) if draw(st.booleans()) else Oracle(config, recovered)
    return oracle, draw(raw_bytes), draw(st.booleans())


def check_sequence(oracle: Oracle, raw: bytes, finishing: bool) -> None:
    steps = dict.fromkeys(range(3), 1)
    for index, (what, who, a, b) in enumerate(zip(*[iter(raw)] * 4, strict=False)):
        oracle.now += 0.05
        if finishing and 30 <= index < 33:
            oracle.deliver(index - 30, make_progress(9, 99, 1.0, finished=True))
        apply_event(what % 60, who % 3, a % 8, b % 8, oracle, steps)
    event(f"merges: {min(oracle.num_merges, 5)}")
    event(f"phase: {oracle.rounds.phase}")


@relaxed
@given(sequences())
def test_invariants_hold_for_any_event_sequence(sequence):
    check_sequence(*sequence)


# Faults in a simulated cluster

speeds = st.builds(
    Speed,
    step_seconds=st.sampled_from([0.1, 0.2, 0.5]),
    jitter=st.sampled_from([1.0, 2.0]),
    up_seconds=st.sampled_from([0.005, 0.1, 0.6]),
    down_seconds=st.sampled_from([0.005, 0.1, 0.6]),
    link_jitter=st.sampled_from([1.0, 3.0]),
    coding_seconds=st.sampled_from([0.0, 0.0, 0.05, 0.5]),
    lag=st.sampled_from([0, 0, 1, 3]),
)
KINDS = [
    "cut", "silent cut", "crash", "die", "stop", "hang", "leave", "join", "drain", "kill", "kill late",
    "break",
]  # fmt: skip
faults = st.lists(
    st.tuples(
        st.floats(0, 50),
        st.sampled_from(KINDS),
        st.integers(0, 3),
        st.floats(0.05, 40),
    ),
    max_size=8,
)


@st.composite
def worlds(draw):
    num_learners = draw(st.integers(1, 4))
    config = SyncerConfig(
        num_fragments=draw(st.integers(1, 6)),
        sync_every=draw(st.integers(2, 12)),
        min_quorum=draw(st.integers(1, num_learners)),
        expected_learners=num_learners,
        start_timeout_seconds=10.0,
        max_grace_seconds=2.0,
        finish_wait_seconds=5.0,
        link_timeout_seconds=3.0,
        on_arrival=draw(st.sampled_from(["carry", "carry", "overwrite"])),
    )
    learners = [draw(speeds) for _ in range(num_learners)]
    return World(config, learners, total_steps=draw(st.integers(1, 120)), seed=draw(st.integers(0, 999)))


def inject(world: World, kind: str, learner_id: int, seconds: float) -> None:
    if kind == "join" and (learner_id not in world.learners or not world.learners[learner_id].alive):
        world.join(learner_id, Speed(step_seconds=0.2))
    elif kind == "kill":
        world.kill_syncer(seconds)
    elif kind == "kill late":  # this learner reconnects late, often after the timeout
        world.kill_syncer(min(seconds, 1.0), {learner_id: seconds})
    elif learner_id in world.learners:
        match kind:
            case "cut" | "silent cut":
                world.cut(learner_id, seconds, silent=kind != "cut")
            case "crash" | "die":
                world.crash(learner_id, seconds if kind == "crash" else None)
            case "stop":
                world.stop(learner_id, seconds)
            case "hang":
                world.hang(learner_id, seconds)
            case "break":
                world.learners[learner_id].corrupt()
            case "leave":
                world.leave(learner_id)
            case "drain":
                world.drain_and_leave(learner_id)


def check_world(world: World, faults: list[tuple[float, str, int, float]]) -> None:
    for time, kind, learner_id, seconds in faults:
        world.at(time, lambda args=(kind, learner_id, seconds): inject(world, *args))
    slowest_seconds = max(learner.speed.step_seconds for learner in world.processes) * 2
    fault_seconds = sum(seconds for _, _, _, seconds in faults)
    world.run_until(slowest_seconds * world.total_steps + fault_seconds + 200)
    alive = [learner for learner in world.learners.values() if learner.alive]
    event(f"alive at the end: {len(alive)}")
    event(f"syncers: {min(world.syncer.incarnation, 4)}")
    members = world.rounds.members.values()
    left = world.rounds.started and members and all(member.connection is Connection.LEFT for member in members)
    assert world.done or not (alive or left), world.describe()
    released = {
        who
        for who, member in world.rounds.members.items()
        if member.instruction in RELEASED or member.connection is Connection.LEFT
    }
    assert all(learner.learner_id in released or not learner.linked for learner in alive), world.describe()
    check_conservation(world, hit={learner_id for _, kind, learner_id, _ in faults if kind != "kill"})
    held_up = sum(min(seconds, 30.0) for _, kind, _, seconds in faults if kind in ("stop", "hang"))
    held_up += sum(world.config.link_timeout_seconds for _, kind, _, _ in faults if kind == "silent cut")
    assert world.longest_gap <= held_up + world.config.sync_every * slowest_seconds * 2 + 12


@relaxed
@given(worlds(), faults)
def test_faults_never_stall_the_run_or_lose_progress(world, faults):
    check_world(world, faults)


def check_conservation(world: World, hit: set[int]) -> None:
    """Check that no step is lost. The simulation has already checked for duplicate and out-of-order merges."""
    for learner in world.processes:
        for index, own in enumerate(learner.progress.fragments):
            merged = world.merged_until.get((learner.incarnation, index), 0)
            assert merged <= learner.steps
            if world.config.on_arrival == "carry" and learner.learner_id not in hit:
                given_up = learner.overwritten[index]
                assert learner.steps == own.accounted_steps  # every step is accounted for
                # Only steps that were more than 4 H steps late may be discarded, apart from steps not counted yet.
                num_times = given_up // (4 * world.config.sync_every)
                assert abs(learner.steps - merged - given_up) <= learner.speed.lag * num_times
                assert num_times or not given_up


@settings(relaxed, max_examples=25)
@given(worlds())
def test_run_without_faults_merges_every_step(world):
    world.run(400)
    check_conservation(world, hit=set())
