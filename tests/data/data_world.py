"""Runs the real protocol, data assignment and data readers in virtual time, for tests of leases on large datasets.

The model is represented by the list of examples that it was trained on. There is no disk, so
`tests/fault_simulation` is the test of recovery under random faults.
"""

import heapq
import itertools
import json
from collections import Counter
from dataclasses import replace
from functools import cache, partial

import msgspec
from torch.utils.data import DataLoader, IterableDataset

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.core.spans import SpanSet
from hf_diloco.data.leases.cursor import DataCursor
from hf_diloco.data.leases.state import DataState
from hf_diloco.data.readers.bad_examples import BadExamples
from hf_diloco.data.readers.batch import Batch
from hf_diloco.data.readers.files.open_file import Example, Findings, ReadError
from hf_diloco.data.readers.files.windows import Windows
from hf_diloco.data.readers.indexed import TableReader
from hf_diloco.data.readers.orders import epoch_order
from hf_diloco.data.readers.sequential import StreamReader
from hf_diloco.data.sources.source import Source
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.data_records import (
    FILE_SIZE,
    DataFault,
    DataSpec,
    FileList,
    Need,
    file_key,
    rest_of_file,
)
from hf_diloco.protocol.learner.life_cycle import OVER
from hf_diloco.protocol.learner.local_fragment import AppliedVersion, Arrival, PendingUpdate, SentUpdate
from hf_diloco.protocol.learner.operations import OperationKind
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.pace import Clock
from hf_diloco.protocol.syncer.ending.stages import SaveFinal
from hf_diloco.protocol.syncer.membership.roster import Recovered
from hf_diloco.protocol.syncer.merging.open_rounds import MergeRound
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.storage import events
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution

NUM_FRAGMENTS = 2
SYNC_EVERY = 4
LATENCY = 0.02


class Stream(IterableDataset):
    def __init__(self, size):
        self.size = size

    def __iter__(self):
        return iter(range(self.size))


def sharded(*sources, step_size=4, **fields):
    """Describe a stream that mixes sources of the named files."""
    keys = tuple("".join(map(file_key, files)) for files in sources)
    return DataSpec("data", "stream", None, step_size, shards=FileList("family", keys, **fields))


class World:
    """A simulated syncer that also implements the event tape and network interfaces."""

    def __init__(self, spec: DataSpec, **settings):
        self.spec = spec
        self.now = 0.0
        self.deadline = 1000
        self.tick_seconds = 0.25
        self.queue = []
        self.order = itertools.count()
        config = SyncerConfig(num_fragments=NUM_FRAGMENTS, sync_every=SYNC_EVERY, link_timeout_seconds=3, **settings)
        self.run_spec = RunSpec.from_first(config, 0, hello("first", spec))
        self.tape = []
        self.num_durable = 0
        self.warnings = []
        self.learners = {}
        self.processes = {}
        self.updates = {}
        self.files = {}  # the length of each file of a stream of shards
        self.num_preprocessed = 0  # examples of those files
        self.reader_speed = 3  # how many times as fast one reader preprocesses as its learner trains
        self.waits_for_readers = False  # whether discarding the start of a file delays the step
        self.corrupt = {}  # by file, the offset from which it cannot be read
        self.failure = lambda learner, epoch, example: None  # "crash" or "nan" if training on the example fails
        self.bookmark = ""  # of the checkpoints that learners start from
        self.resumed_from = ""  # the run key in their checkpoints
        self.failures = []  # ids of the learners, in order
        self.refusals = []
        self.is_up, self.rounds, self.data = True, Rounds(self.run_spec.config), Distribution(self.run_spec, self, self)
        self.rounds.saved(0.0)
        self.checkpoint()
        self.tick()

    def after(self, seconds, action, *arguments):
        heapq.heappush(self.queue, (self.now + seconds, next(self.order), partial(action, *arguments)))

    def run(self, until=float("inf")):
        while not (self.is_up and self.rounds.phase == "finished") and self.now < until:
            self.now, _, action = heapq.heappop(self.queue)
            assert self.now < self.deadline, "the run does not end"
            action()
        if self.now < until:
            self.data.warn_if_unread()

    def tick(self):
        if self.is_up:
            self.perform(self.rounds.tick(self.now))
        self.after(self.tick_seconds, self.tick)

    def start(self, learner_id, step_seconds, **changes):
        self.kill(learner_id)
        name = f"process-{len(self.processes)}"
        spec = self.spec._replace(**changes)
        learner = (FileLearner if spec.shards else Learner)(self, learner_id, name, spec, step_seconds)
        self.learners[learner_id] = self.processes[name] = learner
        learner.connect()

    def kill(self, learner_id):
        if learner := self.learners.pop(learner_id, None):
            learner.is_alive = False
            learner.disconnect()

    def cut(self, learner_id, seconds):
        if learner := self.learners.get(learner_id):
            learner.disconnect()
            self.after(seconds, learner.connect)

    def checkpoint(self):
        if self.is_up:
            self.saved, self.num_durable = (msgspec.json.encode(self.data.snapshot()), len(self.tape)), len(self.tape)

    def crash(self, seconds, is_power_cut=False, rolls_back=False):
        if not self.is_up:
            return
        self.is_up = False
        for learner in self.learners.values():
            learner.disconnect()
        if is_power_cut:
            del self.tape[self.num_durable :]
        self.after(seconds, self.resume, rolls_back)

    def lose_journal(self, fragment_index, num_kept):
        """Discard merges that are already checkpointed, so that data progress must be rebuilt from the event tape."""
        for merge in [merge for merge in self.merges() if merge.fragment_index == fragment_index][num_kept:]:
            merge.digest = "void"
        self.saved = msgspec.json.encode(DataState()), 0

    def resume(self, rolls_back):
        state, position = self.saved
        if rolls_back:
            for merge in self.merges(position):
                merge.digest = "void"
        held, merged = [ms.Version(1, 0)] * NUM_FRAGMENTS, [{} for _ in range(NUM_FRAGMENTS)]
        for merge in self.merges():
            held[merge.fragment_index] = merge.version
            merged[merge.fragment_index] |= {one.learner_id: one.update_id for one in merge.participants}
        recovered = Recovered(
            held=held, merged=merged, known_learners=list(self.rounds.members), gone_learners=(), started=True
        )
        incarnation = self.rounds.incarnation + 1
        self.rounds = Rounds(self.run_spec.config, incarnation=incarnation, recovered=recovered, now=self.now)
        self.is_up, self.data = True, Distribution(self.run_spec, self, self)
        self.record(events.Start(), durable=True)
        self.data.restore(msgspec.json.decode(state, type=DataState), self.tape[position:], self.merges(position))
        for learner in self.learners.values():
            learner.connect()

    def record(self, event, *, durable=False):
        self.tape.append(events.from_line(json.loads(json.dumps(events.to_line(event)))))
        self.num_durable = len(self.tape) if durable else self.num_durable

    def warn(self, text, learner_ids):
        self.warnings.append(text)

    def send(self, learner_ids, message):
        for learner in filter(None, map(self.learners.get, learner_ids)):
            learner.transmit(learner.receive, message)

    def receive(self, learner_id, message):
        if isinstance(message, ms.Hello):
            plan = self.data.join(learner_id, message, has_started=self.rounds.started)
            welcome = self.run_spec.welcome(self.rounds.incarnation, self.rounds.outer_step, plan)
            if welcome.recipe_steps:  # this syncer measures no progress, so each learner takes all the steps
                welcome = replace(welcome, total_steps=welcome.recipe_steps, recipe_steps=None)
            self.send([learner_id], welcome)
        elif isinstance(message, ms.DataReport):
            message = self.data.take(learner_id, message, self.rounds, self.now)
        elif isinstance(message, ms.Update):
            if message.steps and (learner := self.learners.get(learner_id)) and learner.is_nan:
                self.data.rejected(learner_id)
                where = {"round": message.round, "fragment_index": message.fragment_index}
                self.send([learner_id], ms.UpdateRefused(**where, reason="NaN", start_over=True))
                message = replace(message, steps=0, tokens=0)
            self.updates.setdefault(message.update_id, message)
        self.perform(self.rounds.handle(learner_id, message, self.now))

    def perform(self, actions):
        for action in actions:  # the list grows
            if isinstance(action, ms.Send):
                self.send(*action)
            elif isinstance(action, SaveFinal):
                actions += self.rounds.saved(self.now)
            elif isinstance(action, MergeRound):
                self.merge(action)
                actions += self.rounds.merged(action.round, self.now)

    def merge(self, action):
        updates = {who: self.updates[update_id] for who, update_id in action.participants}
        participants = [
            events.Participant(learner_id=who, update_id=one.update_id, steps=one.steps, tokens=1, at_step=one.at_step)
            for who, one in updates.items()
        ]
        merge = events.Round(
            round=action.round,
            fragment_index=action.fragment_index,
            version=action.version,
            digest="",
            participants=participants,
        )
        self.record(merge, durable=True)
        self.data.record_merge(merge)

    def merges(self, first=0):
        return [event for event in self.tape[first:] if isinstance(event, events.Round) and event.digest != "void"]

    def reads(self):
        """Count how many times each (epoch, example) pair was trained on, across all learners."""
        return Counter(example for learner in self.processes.values() for batch in learner.batches for example in batch)

    def in_global_model(self):
        """Count the (epoch, example) pairs whose training steps have been merged into all fragments."""
        steps = Counter(
            (one.incarnation, step)
            for merge in self.merges()
            for one in merge.participants
            for step in range(one.at_step - one.steps, one.at_step)
        )
        merged = (self.processes[name].batches[step] for (name, step), num in steps.items() if num == NUM_FRAGMENTS)
        return Counter(example for batch in merged for example in batch)


def hello(incarnation, spec):
    return ms.Hello(
        incarnation=incarnation,
        host="",
        shapes=tuple((f"layers.{index}.weight", (4, 4)) for index in range(NUM_FRAGMENTS)),
        constants_digest="",
        total_steps=1,
        steps_from_epochs=True,
        num_shards=None,
        library_version="",
        global_step=0,
        held=(),
        data=spec,
    )


class Learner:
    """A simulated learner process."""

    def __init__(self, world, learner_id, name, spec, step_seconds):
        self.world = world
        self.learner_id = learner_id
        self.spec = spec
        self.step_seconds = step_seconds
        first = replace(hello(name, spec), bookmark=world.bookmark, run_key=world.resumed_from)
        self.progress = LearnerState(learner_id, first, Clock())
        self.is_alive = True
        self.is_nan = False
        self.link = None
        self.cursor = None
        self.batches = []
        self.schedule = []
        self.stepped_at = []
        self.granted = []  # leases, each after the time of its arrival
        self.pauses = {}  # extra seconds, by step
        self.num_waits = 0  # for data, after the first step
        self.boundary()

    def connect(self):
        if self.is_alive and self.world.is_up and self.link is None:
            self.link = object()
            if self.cursor:
                self.cursor.link_up()
            self.send(self.progress.link_up())

    def disconnect(self):
        link, self.link = self.link, None
        self.progress.link_down(self.world.now)
        if link and self.world.is_up:
            self.world.receive(self.learner_id, ms.Goodbye(reason="lost", for_good=False))

    def transmit(self, receive, message):
        link = self.link
        self.world.after(LATENCY, lambda: link and link is self.link and receive(message))

    def send(self, message):
        if self.link and self.cursor and isinstance(message, ms.Update | ms.Progress):
            self.send(self.cursor.report())
        if message is not None:
            self.transmit(partial(self.world.receive, self.learner_id), message)

    def receive(self, message):
        if isinstance(message, ms.DataLease):
            self.cursor.receive(message, self.world.now)
            self.granted += [(self.world.now, lease) for lease in message.leases]
            if self.cursor.has_news:
                self.request()
        elif isinstance(message, ms.Refused):
            self.world.refusals.append(message.reason)
            self.world.kill(self.learner_id)
            return
        self.perform(self.progress.handle(message, self.world.now))

    def perform(self, action):
        if isinstance(action, Arrival):
            self.perform(self.progress.decoded(action, "value", "correction"))
        elif isinstance(action, PendingUpdate):
            self.perform(self.progress.encoded(action, "payload"))
        elif isinstance(action, AppliedVersion):
            self.send(ms.Applied(fragment_index=action.fragment_index, version=action.version, digest=""))
        else:
            self.send(action.update if isinstance(action, SentUpdate) else action)

    def boundary(self, batch=None):
        progress = self.progress
        now = self.world.now
        steps = int(batch is not None)
        if not self.is_alive:
            return
        if batch is not None:
            examples = self.examples(batch)
            failure = next(filter(None, (self.world.failure(self, *example) for example in examples)), None)
            if failure == "crash":
                self.world.failures.append(self.learner_id)
                self.world.kill(self.learner_id)
                self.world.after(1, lambda: self.world.start(self.learner_id, self.step_seconds))
                return
            self.batches.append(examples)
            self.stepped_at.append(now)
            is_announced = self.cursor.has_attempt
            self.commit(batch)
            if is_announced:
                self.send(self.cursor.report())
            if failure == "nan" and not self.is_nan:
                self.world.failures.append(self.learner_id)
                self.is_nan = True
                if is_announced:
                    self.cursor.announce(DataFault("non_finite", batch.spans, batch_size=len(examples), is_fatal=False))
            progress.step(None, now)
        operations = progress.plan(100, now)
        for operation in operations:
            if operation.kind is OperationKind.WELCOME:
                progress.clock.total_steps = progress.welcome.total_steps
            self.is_nan &= operation.kind is not OperationKind.START_OVER
            progress.clock.advance_to(operation.outer_step)
        for action in progress.record_executed(steps, steps, [(operation, "live") for operation in operations]):
            self.perform(action)
        if self.cursor is None and progress.has_begun:
            self.open(progress.welcome.data)
        batch = self.cursor and self.next_batch()
        if batch and (watched := self.cursor.watched(batch.spans)):
            self.cursor.announce(DataFault("lost", watched, batch_size=self.spec.step_size))
            self.request()
        progress.begin(now)
        seconds = self.step_seconds + self.pauses.get(len(self.batches), 0)
        self.world.after(seconds if batch else 0.11, self.boundary, batch)

    def examples(self, batch):
        return [(batch.epoch, example) for example in batch.inputs]

    def commit(self, batch):
        self.cursor.read(batch.spans, epoch_ends=self.reader.epoch_ends)

    def request(self):
        if self.link:
            self.send(self.cursor.request(self.progress, self.world.now))

    def has_ended(self):
        progress = self.progress
        if (
            self.cursor.is_complete
            or progress.stage in OVER
            or progress.clock.global_step >= progress.clock.total_steps
        ):
            for message in progress.final_messages():
                self.send(message)
            return True
        return False

    def open(self, plan):
        size, is_stream = self.spec.epoch_size, self.spec.order == "stream"
        dataset = Stream(size) if is_stream else range(size)
        loader = DataLoader(dataset, collate_fn=list)
        source = Source(dataset=dataset, loader=loader, spec=self.spec, batch_size=self.spec.step_size)
        self.cursor = DataCursor(self.learner_id, self.spec, plan)
        self.reader = (StreamReader if is_stream else TableReader)(source, plan)
        self.bad_examples = BadExamples(plan.spec, cache(partial(epoch_order, plan.spec, size=size)))

    def next_batch(self):
        progress, queue = self.progress, self.reader.queue
        if self.has_ended():
            return None
        count = self.spec.step_size - len(queue)
        allotment = self.cursor.allot(count, find_bad=self.bad_examples.find, is_linked=progress.link.is_up)
        queue.extend(allotment.spans)
        self.request()
        while queue:
            if batch := next(self.reader.batches(), None):
                self.schedule.append(self.spec.steps_until(allotment.progress) if self.spec.num_epochs else 0)
                return batch
        return None


class FileLearner(Learner):
    """A simulated learner process whose readers take turns. Its examples are pairs of a file and an offset."""

    def open(self, plan):
        files = self.spec.shards
        self.cursor = DataCursor(self.learner_id, self.spec, plan)
        self.names = {file_key(file): file for file in self.world.files}
        self.weights = files.weights or [1] * len(files.keys)
        self.num_open = max(plan.num_open_shards // len(files.keys), 1)
        self.findings, self.ends = Findings(), []
        needs = itertools.product(range(files.num_readers), range(len(files.keys)))
        self.windows = {need: Windows(partial(SimulatedFile, self), self.findings, self.ends) for need in needs}
        self.num_taken = Counter()
        self.leases = []
        self.partial = []

    def examples(self, batch):
        return batch.inputs

    def commit(self, batch):
        empty = tuple(rest_of_file(lease.base + length) for lease, length in self.findings.take().ended)
        self.cursor.read(batch.spans, dropped=empty)

    def next_batch(self):
        if self.has_ended():
            return None
        while len(self.partial) < self.spec.step_size:
            reader = self.num_taken.total() % self.spec.shards.num_readers
            source = min(range(len(self.weights)), key=lambda one: self.num_taken[reader, one] / self.weights[one])
            taken = self.windows[reader, source].take(min(self.num_open, 1 + len(self.batches) // 2))
            if taken is None and not self.allot([Need(reader, source)]):
                self.num_waits += bool(self.batches)
                return None
            if taken and taken.example:
                self.num_taken[reader, source] += 1
                self.partial.append((taken.file.lease.base + taken.example.offset, taken.example.value))
        self.allot([])
        positions, examples = zip(*self.partial, strict=True)
        self.partial.clear()
        return Batch(list(examples), 0, tuple(SpanSet.of((at, at + 1) for at in positions)), 0)

    def allot(self, starved):
        self.cursor.end_files(self.ends)
        self.ends.clear()
        while self.findings.failed:
            lease, offset, file, error = self.findings.failed.pop()
            self.cursor.announce(
                DataFault("shard", (rest_of_file(lease.base + offset),), (file,), error, is_fatal=False)
            )
        allotment = self.cursor.allot_files(starved, is_linked=self.progress.link.is_up)
        for windows in self.windows.values():
            windows.revoke(allotment.revoked)
        for lease in allotment.shards:
            assert lease.key in self.spec.shards.keys[lease.component]
            self.windows[lease.reader, lease.component].add(lease)
        self.leases += allotment.shards
        self.request()
        return allotment.shards


class SimulatedFile:
    """Takes the place of an open file, and counts the examples that a real one would preprocess."""

    def __init__(self, learner, lease):
        self.world, self.findings = learner.world, learner.findings
        self.lease, self.name, self.error = lease, learner.names[lease.key], None
        self.offset = min(
            lease.offsets[0][0], self.world.files[self.name], self.world.corrupt.get(self.name, FILE_SIZE)
        )
        self.world.num_preprocessed += self.offset
        example_seconds = learner.step_seconds / learner.spec.step_size / self.world.reader_speed
        self.seconds = self.world.files[self.name] * example_seconds
        if self.world.waits_for_readers:
            step = len(learner.batches)
            learner.pauses[step] = learner.pauses.get(step, 0) + self.offset * example_seconds

    def next_example(self):
        if self.offset == self.world.corrupt.get(self.name):
            self.error = ValueError("Truncated")
            self.findings.failed.append(ReadError(self.lease, self.offset, self.name, "Truncated"))
            return None
        if self.offset == self.world.files[self.name]:
            self.findings.ended.append((self.lease, self.offset))
            return None
        self.offset += 1
        self.world.num_preprocessed += 1
        return Example(self.offset - 1, (self.lease.epoch, (self.name, self.offset - 1)), 1.0)
