"""The syncer's state for each learner."""

import heapq
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.link_meter import LinkMeter
from hf_diloco.protocol.messages import RoundId, Version
from hf_diloco.protocol.pace import Average
from hf_diloco.protocol.syncer.membership import member_states as states
from hf_diloco.protocol.syncer.membership.member_states import (
    FINISHED,
    IN_ROUNDS,
    LINKED,
    OUT_OF_WORK,
    RELEASED,
    STARTED,
    Activity,
    Connection,
    Event,
    Instruction,
    Standing,
)
from hf_diloco.protocol.syncer.progress.throughput import CombinedWork, Throughput
from hf_diloco.protocol.transitions import next_state

IDLE_SECONDS = 30.0  # a learner without a step for this long is idle, and rounds do not wait for it
IDLE_STEPS = 10  # the same limit in average steps; the longer one applies
_SILENT_SECONDS, _SILENT_STEPS = 5.0, 3  # the corresponding limits for showing a "no step" note in the status
RETIRED = -1  # in checkpoints, the id under which the learners that departed long ago are summed up
_MIN_DEPARTED = 16  # departed learners that are kept individually
RETURN_SECONDS = 3600.0  # until a disconnected learner counts as departed, and an incomplete run ends without it
LATE = -math.inf  # the deadline of a request that no round waits for; its update joins the next one on arrival


class Request(NamedTuple):
    """A request for an update. It moves from ``Member.requests`` to a round with the answer, or is withdrawn."""

    round: RoundId
    asked_at: float
    steps: int  # that the learner had reported by then
    num_tokens: int  # merged into the fragment by then; the learner trains on while a late update travels
    upload_seconds: float  # expected
    deadline: float = math.inf  # until which its round waits for it; set when that round has its quorum
    # If the learner has diverged, it downloads this version of the fragment before it answers.
    version: Version | None = None

    @property
    def is_late(self) -> bool:
        return self.deadline == LATE


@dataclass
class HeldFragment:
    """The state that the syncer tracks for one learner's copy of a fragment."""

    version: Version | None = None  # the last version applied; set through Member.hold
    in_flight: Version | None = None  # sent but not yet acknowledged
    is_full_in_flight: bool = False  # that transfer is the full fragment or several differences
    reachable: bool = True  # the learner is connected to the syncer shard that owns the fragment
    was_offered: bool = False  # the initial value was offered by digest
    full_needed: bool = False  # the next publication must be the full value
    merged_update: str | None = None  # id of the learner's last merged update
    merged_version: Version | None = None  # the version that it was merged into
    kept_local_at: Version | None = None  # the last version received, despite which it kept its diverged parameters
    num_tokens_applied: int = 0  # the part of `WorkShares.num_tokens` that the learner's parameters include
    num_tokens_in_flight: int = 0  # the part that the version `in_flight` includes
    merged_steps: int = 0  # the inner steps up to which its work is merged
    num_tokens_merged: int = 0  # the part that precedes its unmerged steps
    is_rounded: bool = False  # it may hold only an approximation of `version` or `in_flight`
    digest: str = ""  # of its own parameters, after it has declined an offer

    @property
    def awaits_merge(self) -> bool:
        """Whether the learner has not yet applied the global update that includes its last contribution."""
        return self.merged_version is not None and (self.version is None or self.version < self.merged_version)

    def needs(self, current: Version) -> bool:
        """Return whether the ``current`` version of the fragment still has to be sent to the learner."""
        return self.reachable and self.in_flight is None and (self.version != current or self.full_needed)

    def accepts_difference(self, base: Version | None) -> bool:
        """Return whether the learner can be sent a difference from version ``base`` instead of the full fragment."""
        return base is not None and self.version == base and not (self.full_needed or self.is_rounded)


@dataclass
class Member:
    """A learner that has joined the run."""

    learner_id: int
    incarnation: str
    fragments: list[HeldFragment]
    connection: Connection = Connection.CONNECTED
    instruction: Instruction = Instruction.WAIT
    activity: Activity = Activity.ACTIVE
    standing: Standing = Standing.COUNTS
    linked_at: float = 0.0  # when it last connected
    absent_since: float = 0.0  # when it last disconnected
    absent_because: str = ""  # why it last disconnected
    # Another id has joined in its absence (see `Members.predecessor_of`), or it left before the run was reopened.
    has_successor: bool = False
    released_at: float = 0.0
    stopped_early_at: float = math.inf  # when it reported that its script considers the training done
    # If its link breaks while it downloads the final parameters, the syncer waits for its return until this time.
    awaited_until: float = -math.inf
    global_step: int = 0
    steps: int = 0
    step_seconds: float = 1.0
    step_spread: float = 1.0  # With a recipe, its longest steps have this many times the batches of its shortest.
    copies_per_step: float = 0.0  # see Progress
    progressed_at: float | None = None  # when it last reported a new inner step
    alive_at: float = -math.inf  # when it last reported that it works, which it also does without steps
    to_merge: set[int] = field(default_factory=set)  # if it is leaving, the fragments that may have unmerged steps
    leaving_at: float = math.inf  # when it announced that it is leaving
    return_trip_seconds: Average = field(default_factory=Average)
    answered_at: float = -math.inf  # when its last update arrived, for any round
    applied_at: float = 0.0  # when it last acknowledged a global update
    last_applied: int | None = None  # the fragment of that update, on its present connection
    apply_lag_steps: int = 0  # see Hello
    may_damp: bool = False  # whether the run's settings, and its model and optimizer, can gain from damping
    has_scalable_optimizer: bool = False  # see StepSpec
    damping_obstacle: DampingObstacle | None = None  # see Progress
    is_site: bool = False  # see protocol/sites.py
    num_held: int = 0  # number of fragments of which it holds a version
    tokens: int = 0  # trained in `steps`
    throughput: Throughput = field(default_factory=Throughput)
    upload_meter: LinkMeter = field(default_factory=LinkMeter)
    download_seconds_per_byte: float | None = None  # as it last reported
    requests: dict[int, Request] = field(default_factory=dict)  # by fragment, oldest first
    asked_ahead: set[int] = field(default_factory=set)  # the fragments of its current pass over the model
    kept_up_to: float = -math.inf  # the `link_seconds_per_byte` up to which it is not set aside as too slow
    steps_at_return: float = 0  # its inner steps when it last came back with work; infinite until it reports them
    first_global_step: int | None = None  # at which its process began to train
    quickest_at_step: int = 0  # its latest inner step during which no learner with a quicker link worked
    delivery_seconds: float = 0.0  # for an update of every fragment, as estimated at its latest step
    seconds_left: float = math.inf  # until its last updates, if its slow link must be kept free for them
    was_told_standing: bool = False  # that it is set aside
    probed_at: float = -math.inf  # if it is set aside, the outer step at which its link was last measured
    discarded_steps: int = 0  # and the inner step at which it was last told to discard its work
    made_exact_at: int = 0  # the outer step at which a lagging learner was last sent a whole fragment
    # The learner's step count when other learners completed the run by training its examples. See `Ending`.
    replaced_at_step: int | None = None
    final_steps: int | None = None  # set once it has finished, and everything but its updates has arrived

    def transition(self, event: Event) -> None:
        """Change the learner's states according to the tables in ``member_states``."""
        if event in states.CONNECTION_TRANSITIONS:
            self.connection = next_state(states.CONNECTION_TRANSITIONS, self.connection, event)
        if event in states.INSTRUCTION_TRANSITIONS:
            self.instruction = next_state(states.INSTRUCTION_TRANSITIONS, self.instruction, event)
        if event in states.ACTIVITY_TRANSITIONS:
            self.activity = next_state(states.ACTIVITY_TRANSITIONS, self.activity, event)

    def begin_delivery(self, now: float) -> None:
        """Have the learner's remaining steps merged now, without waiting until their fragments are due."""
        if self.connection in LINKED:
            self.to_merge = set(range(len(self.fragments)))
            self.leaving_at = now

    def hold(self, fragment_index: int, version: Version | None) -> None:
        """Record which version of a fragment the learner has. ``None`` means that it has no usable version."""
        held = self.fragments[fragment_index]
        self.num_held += (version is not None) - (held.version is not None)
        held.version = version

    @property
    def healed(self) -> bool:
        """Whether the learner has received every fragment at least once."""
        return self.num_held == len(self.fragments)

    @property
    def can_help(self) -> bool:
        """Whether the learner's work is worth merging."""
        return self.standing is Standing.COUNTS

    @property
    def stands_by(self) -> bool:
        """Whether the learner's schedule must keep it from taking steps."""
        if self.instruction is Instruction.STOP:
            return self.activity is Activity.STANDING_BY
        return self.instruction is Instruction.STAND_BY

    @property
    def is_hung(self) -> bool:
        return self.standing is Standing.HUNG

    @property
    def link_seconds_per_byte(self) -> float:
        """The time per byte in the slower direction of the learner's link."""
        return max(self.upload_meter.seconds_per_byte or 0.0, self.download_seconds_per_byte or 0.0)

    @property
    def is_kept(self) -> bool:
        """Whether the run has decided to use the learner's work over its present link."""
        return self.link_seconds_per_byte <= self.kept_up_to

    @property
    def was_replaced(self) -> bool:
        """Whether the run does not need the learner's next step, because the others have trained its examples."""
        return self.replaced_at_step == self.steps

    @property
    def takes_work(self) -> bool:
        """Whether the learner would train what the others leave undone."""
        return self.can_help and self.activity is not Activity.FINISHED_EARLY

    @property
    def answer_seconds(self) -> float:
        """How long the learner may take to answer a request: one step, and the time in transit."""
        upload_seconds = max((request.upload_seconds for request in self.requests.values()), default=0.0)
        transit_seconds = max(self.return_trip_seconds.get(self.step_seconds), upload_seconds)
        return self.step_spread * self.step_seconds + transit_seconds

    @property
    def tokens_per_second(self) -> float:
        """The learner's recent speed. Its first report gives an estimate, and before that the speed is 0."""
        return self.throughput.tokens_per_second or self.tokens / max(self.steps, 1) / self.step_seconds

    @property
    def settled_steps(self) -> int:
        """The inner step up to which the learner's work is merged in every fragment, or discarded."""
        return max(min(held.merged_steps for held in self.fragments), self.discarded_steps)

    @property
    def num_undelivered(self) -> int:
        """The number of fragments that lack the last steps of a learner which delivers them."""
        return sum(self.fragments[index].merged_steps < self.steps for index in self.to_merge)

    @property
    def num_late_requests(self) -> int:
        return sum(request.is_late for request in self.requests.values())

    @property
    def heard_at(self) -> float:
        """When the learner last connected, disconnected or showed that it works."""
        return max(self.absent_since, self.linked_at, self.alive_at, self.progressed_at or 0.0)

    def backlog_seconds(self, now: float) -> float:
        """Return how long the requested updates will still occupy the learner's link."""
        if not self.requests:
            return 0.0
        first, *others = self.requests.values()
        started_at = max(first.asked_at + self.step_seconds, self.answered_at)
        seconds = min(max(started_at + first.upload_seconds - now, 0.0), first.upload_seconds)
        return seconds + sum(request.upload_seconds for request in others)

    def timeout(self, seconds: float) -> float:
        """Return a timeout, lengthened if the learner's steps are so long that it would cover only a few."""
        return max(seconds, IDLE_STEPS * self.step_seconds)

    def idle_at(self) -> float | None:
        """Return the deadline for the learner's next step before it is marked idle, or ``None`` if there is none."""
        if self.activity is not Activity.ACTIVE or self.to_merge or self.progressed_at is None:
            return None
        if self.was_replaced:
            return self.progressed_at + IDLE_SECONDS
        return self.progressed_at + self.timeout(IDLE_SECONDS)

    def present(self, now: float) -> bool:
        """Return whether the learner can take part in a round."""
        if self.is_hung or not (self.connection in LINKED and self.instruction in IN_ROUNDS and self.healed):
            return False
        if self.progressed_at is not None and now < self.progressed_at + IDLE_SECONDS:
            return True  # the usual case, which is checked for every learner after every message
        idle_at = self.idle_at()
        return self.activity is not Activity.ACTIVE or bool(self.to_merge) or (idle_at is not None and now < idle_at)

    def role(self, now: float) -> tuple[object, ...]:
        """Return everything about the learner that the lists of :class:`Members` depend on."""
        own_states = self.connection, self.instruction, self.activity, self.standing
        return *own_states, self.healed, self.present(now), self.steps > 0, self.global_step > 0

    def hangs(self, now: float) -> bool:
        """Return whether the learner is connected but is not training, finishing or leaving."""
        waits = self.activity in FINISHED or self.to_merge or self.instruction in RELEASED
        return self.connection in LINKED and (self.is_hung or not (waits or self.present(now)))

    def may_be_asked(self, fragment_index: int) -> bool:
        """Return whether the learner is reachable and has applied the merge of its last update to this fragment."""
        held = self.fragments[fragment_index]
        return self.can_help and held.reachable and not held.awaits_merge

    def has_delivered(self, fragment_index: int) -> bool:
        """Return whether the learner has finished and has yet to download the merge of its last step."""
        held = self.fragments[fragment_index]
        return held.awaits_merge and held.merged_steps == self.final_steps

    def state(self, now: float) -> str:
        """Return the state to display: joining, training, idle, finished, absent or left."""
        if self.connection is Connection.LEFT:
            return "left"
        if self.connection not in LINKED:
            return "absent"
        if not (self.healed and self.instruction in STARTED):
            return "joining"
        if self.activity in FINISHED:
            return "finished"
        idle_at = self.idle_at()
        return "idle" if idle_at is not None and now >= idle_at else "training"

    def note(self, now: float) -> str:
        """Return why the learner is not taking part in merges, or an empty string if it is training."""
        state = self.state(now)
        if state == "joining":
            missing = f"has {self.num_held} of {len(self.fragments)} fragments"
            return "waiting for the run to start" if self.healed else missing
        if state == "training" and self.activity is Activity.STANDING_BY:
            return "has done its part; standing by until the last updates arrive"
        if state == "training" and self.activity in OUT_OF_WORK:
            return "has no data left; waiting for the other learners"
        if state in ("training", "idle") and self.progressed_at is not None:
            seconds = now - self.progressed_at
            is_long = seconds > max(_SILENT_SECONDS, _SILENT_STEPS * self.step_seconds)
            return f"no step for {seconds:.0f} s (evaluating, saving, compiling or stuck)" if is_long else ""
        if state == "finished" and now - self.applied_at > IDLE_SECONDS:
            in_flight = {index for index, held in enumerate(self.fragments) if held.in_flight is not None}
            num_pending = len(in_flight | self.requests.keys())
            return f"waiting for its response on {num_pending} fragments" if num_pending else ""
        return self.absent_because if state in ("absent", "left") else ""


def combined_work(members: Iterable[Member]) -> CombinedWork:
    """Return the work that these learners do when all of them train."""
    return CombinedWork.of({member.learner_id: member.tokens_per_second for member in members})


class Members(dict[int, Member]):
    """A mapping from learner id to ``Member`` for the run's learners, and those that departed most recently."""

    def __init__(self, config: SyncerConfig) -> None:
        super().__init__()
        self._config = config
        self._num_retired = 0  # of those that left permanently
        self.present: list[Member] = []  # as of the last :meth:`refresh`
        self.working: list[Member] = []  # likewise; see :meth:`_is_working`
        self.resting: list[Member] = []  # the present learners that could help, but have nothing to train
        self.returning: set[int] = set()  # see :meth:`may_return`
        self.awaits_reports = False  # a working learner has reported no step to this syncer
        self.written_off: set[int] = set()  # the ids of those whose unmerged steps are not expected to arrive
        self.pace_candidates: list[Member] = []  # the present learners that the clock and the link plan may follow
        # the candidate with the K-th largest global step, or the slowest if there are fewer than K
        self.pace_setter: Member | None = None
        self.work = CombinedWork()  # the speeds and the number of the working learners
        self._roles: dict[int, object] = {}
        self._timeouts: dict[int, float] = {}
        self.suspended_until: float | None = None  # see `Rounds.suspend`

    def refresh(self, now: float) -> None:
        """Recompute the lists and ``pace_setter``, which are cached because a run may have hundreds of learners."""
        self.present = [member for member in self.values() if member.present(now)]
        helping = [member for member in self.present if member.takes_work]
        if len(helping) < self._config.min_quorum:
            helping = [member for member in self.present if member.can_help]
        self.pace_candidates = [one for one in helping if one.activity not in OUT_OF_WORK] or helping
        self._choose_pace_setter()
        self.working = [member for member in self.values() if self._is_working(member, now)]
        self.resting = [one for one in self.present if one.activity is not Activity.ACTIVE and one.can_help]
        holders = {member.learner_id for member in self.connected() if member.can_help}
        self.returning = self.may_return(now)
        self.written_off = self.keys() - holders - self.returning
        self.awaits_reports = not all(member.steps for member in self.working)
        self.work = combined_work(self.working)
        self._roles = {member.learner_id: member.role(now) for member in self.values()}
        self._timeouts = {member.learner_id: self._timeout(member, now) for member in self.values()}

    def follow(self, member: Member, now: float) -> bool:
        """Take in a message from one learner. Return False if it needs a :meth:`refresh`, which visits all."""
        if member.role(now) != self._roles.get(member.learner_id) or self.awaits_reports:
            return False
        self._timeouts[member.learner_id] = self._timeout(member, now)
        self._choose_pace_setter()
        return True

    def _choose_pace_setter(self) -> None:
        first = heapq.nlargest(self._config.min_quorum, self.pace_candidates, key=attrgetter("global_step"))
        self.pace_setter = first[-1] if first else None

    def _timeout(self, member: Member, now: float) -> float:
        """Return when a learner next changes its role without a message."""
        timeout = member.idle_at() if member.connection in LINKED else None
        if member.connection is Connection.ABSENT:
            timeout = member.absent_since + self._config.link_timeout_seconds
        return timeout if timeout is not None and now < timeout else math.inf

    def _is_working(self, member: Member, now: float) -> bool:
        """Return whether a learner is training, or was under an earlier syncer and is about to report to this one."""
        if member.activity is not Activity.ACTIVE or member.instruction not in IN_ROUNDS or not member.can_help:
            return False
        if member.connection is Connection.ABSENT:
            is_expected = not (member.incarnation or member.has_successor)
            return is_expected and now < member.absent_since + self._config.link_timeout_seconds
        if member.connection in LINKED and member.global_step and not member.steps:
            return now <= member.linked_at + IDLE_STEPS * self.pace_seconds
        return member.present(now)

    @property
    def fleet(self) -> list[Member]:
        """The learners whose places no other has taken. Replacing a machine does not add to their number."""
        return [member for member in self.values() if not member.has_successor]

    def predecessor_of(self, learner_id: int) -> int | None:
        """Return the absent learner whose place in the fleet a connecting one takes, unless it has a place already.

        A new machine has a new id, so it may as well be an additional one. The run therefore still waits for the
        predecessor where it would otherwise lose work, and the predecessor counts again if it returns.
        """
        if learner_id in self and not self[learner_id].has_successor:
            return None
        absent = [member for member in self.fleet if member.connection is Connection.ABSENT]
        return min(absent, key=attrgetter("absent_since", "learner_id")).learner_id if absent else None

    def retire(self, now: float, in_rounds: Callable[[int], bool]) -> list[Member]:
        """Remove and return the learners that departed longest ago, so that they do not slow down every merge.

        A learner that ``in_rounds`` reports as part of an open round is kept. So are enough disconnected learners that
        the quorum stays the same and the run does not end.
        """
        num_kept = max(_MIN_DEPARTED, self._config.min_quorum)
        if len(self) <= num_kept:
            return []
        departed = [member for member in self.values() if self.has_departed(member, now)]
        departed.sort(key=lambda member: (member.connection is not Connection.LEFT, member.absent_since))
        retired = [member for member in departed[:-num_kept] if not in_rounds(member.learner_id)]
        for member in retired:
            del self[member.learner_id]
        self._num_retired += sum(member.connection is Connection.LEFT for member in retired)
        return retired

    def has_departed(self, member: Member, now: float) -> bool:
        """Return whether a learner's process is not expected to connect again."""
        if member.connection is Connection.ABSENT and member.instruction in STARTED:
            return now >= member.absent_since + max(RETURN_SECONDS, self._config.link_timeout_seconds)
        return member.connection not in LINKED

    def quorum(self) -> int:
        """Return the minimum number of learners required for a merge.

        This is ``min_quorum``, capped at the number of learners that can still contribute. Learners that are idle,
        disconnected or yet to join are included in that number, but those that have finished or left are not.
        """
        if self._config.min_quorum == 1 or self.suspended_until is not None:  # the last to leave is merged alone
            return 1
        fleet = self.fleet
        num_done = sum(one.connection is Connection.LEFT or one.activity is not Activity.ACTIVE for one in fleet)
        num_others = max(self._config.expected_learners - self._num_retired, len(fleet)) - num_done
        return max(min(self._config.min_quorum, num_others), 1)

    def num_training(self, now: float) -> int:
        """Count the learners that the status shows as training."""
        return sum(member.state(now) == "training" for member in self.values())

    def lacks_quorum(self, now: float) -> bool:
        """Return whether merges pause because too few learners train. A quorum of one is never lacking."""
        quorum = self.quorum()
        return quorum > 1 and self.num_training(now) < quorum

    @property
    def pace_seconds(self) -> float:
        return self.pace_setter.step_seconds if self.pace_setter else 1.0

    def may_return(self, now: float) -> set[int]:
        """Return the ids of recently disconnected learners whose reconnection timeout has not expired yet."""
        timeout = self._config.link_timeout_seconds
        return {
            member.learner_id
            for member in self.values()
            if member.connection is Connection.ABSENT
            and member.instruction in STARTED
            and now < member.absent_since + timeout
        }

    def connected(self) -> list[Member]:
        """Return the learners that can be reached."""
        return [member for member in self.values() if member.connection in LINKED]

    def expected(self, now: float) -> list[Member]:
        """Return the learners that can be reached, or may be about to reconnect."""
        return [*self.connected(), *(self[learner_id] for learner_id in sorted(self.may_return(now)))]

    def deadlines(self) -> list[float]:
        """Return the times at which a request expires, and the next at which a learner becomes idle or times out."""
        requests = filter(None, map(attrgetter("requests"), self.values()))
        deadlines = {request.deadline for by_fragment in requests for request in by_fragment.values()}
        return [*deadlines, min(self._timeouts.values(), default=math.inf)]
