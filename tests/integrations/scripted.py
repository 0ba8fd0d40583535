"""A fake learner whose progress is set by the test."""

import contextlib

import torch

from hf_diloco.learner.optimizer.script_rate import ScriptRate
from hf_diloco.learner.optimizer.state import OptimizerState
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.learner.position import Position
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.schedule import Schedule


class ScriptedLearner:
    """A fake learner that skips global steps and ends the run at the steps chosen by the test."""

    instances: list[ScriptedLearner] = []  # noqa: RUF012
    starts_at = None
    jumps = {}  # noqa: RUF012
    ends_at = None
    finishes = True
    join_error = None
    uploads = True
    unit = Unit.STEPS
    has_explicit_steps = False
    schedule = Schedule()
    has_peers = False
    has_failed = False
    is_suspended = False
    is_checkpoint_ahead = False
    run_key = ""
    must_send_files = False
    unfrozen_names = ()
    ancestry = Ancestry()
    versions = ()  # no merge ever arrives
    published = contextlib.nullcontext
    data_plan = None  # a run without data distribution
    own_step = None
    run_steps = None  # the run's length; None uses the learner's

    def __init__(self, parameters, plugin, script, *, link, ranks):
        self.learner_id = plugin.learner_id
        self.optimizer = script.optimizer
        self.optimizer_state = OptimizerState(self.learner_id, [], {}, ranks, parameters.gathering)
        self.parameters = parameters
        self.total_steps = script.total_steps or 0
        self.files = script.files
        self.link = link
        self.steps_from_epochs = script.steps_from_epochs
        self.num_shards = script.num_shards
        self.resumed_at = script.resumed_at
        self.script_rate = ScriptRate()
        self.calls = []
        self.tokens = []
        self.losses = []
        self.global_step = 0
        self.position = Position(self, lambda: self.schedule)
        self.position.unit = self.unit
        self.instances.append(self)

    @property
    def counted_step(self):
        return self.global_step

    def join(self, *, interrupted):
        self.calls.append("join")
        if self.join_error:
            raise self.join_error
        self.global_step = self.resumed_at if self.starts_at is None else self.starts_at  # None: a new run
        self.total_steps = self.position.length = self.run_steps or self.total_steps
        return not interrupted()

    def step(self, tokens, *, loss=None, steps=1):
        self.tokens.append(tokens)
        self.losses.append(loss)
        self.global_step = max(self.global_step + 1, self.jumps.get(len(self.tokens), 0))
        return self.global_step < (self.ends_at or self.total_steps)

    def _fill(self):
        with torch.no_grad():
            for parameter in self.parameters.trainable.values():
                parameter.fill_(0.25)
        self.checksums = self.parameters.checksums()

    def wait_for_leader(self):
        pass

    def finish(self, *, interrupted, evaluate, is_early_stop):
        self.calls.append("stop early" if is_early_stop else "finish")
        finishes = self.finishes and not interrupted() and not is_early_stop  # The others train on.
        if finishes:
            self._fill()
        return finishes

    def put_back(self):
        changed = [name for name, value in self.parameters.trainable.items() if not bool((value == 0.25).all())]
        if changed:
            self.calls.append("restore")
            self._fill()
        return changed

    def work_record(self):
        return ""

    def take_save_wanted(self):
        return False

    def update_files(self, files):
        self.files.update(files)

    def report_examples(self, report):
        return True

    def record_observed_step(self, num_by_hand, counts_by_itself, count_varies):
        pass

    def evaluates(self):
        return False

    def catch_up(self):
        return False

    def report_alive(self):
        pass

    def metrics(self):
        return {}

    def drain(self, reason, seconds, send_seconds):
        return True

    def leave(self, reason, *, permanently, drain_seconds=0.0, preempted=False, evaluate=None, is_early_stop=False):
        self.calls.append(f"leave: {reason}" if permanently else f"away: {reason}")

    def close(self):
        self.calls.append("close")
