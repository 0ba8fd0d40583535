"""How a run comes to its end: who is told to stop, the last rounds, the final values, who is let go."""

from __future__ import annotations

from collections.abc import Sequence

from hf_diloco.core.members import Member, Members
from hf_diloco.core.messages import Released, Send, Stop, Version
from hf_diloco.core.settings import SyncerConfig

_LONG_PAUSE_SECONDS = 600.0  # an evaluation may take that long; a learner whose training hangs comes never


class SaveFinal:
    """Make the published values the global ones and write them to disk; then call :meth:`Rounds.saved`."""


class Ending:
    """Where the run is on the way to its end: "training", "draining" (last rounds), "saving" or "finished"."""

    def __init__(self, config: SyncerConfig, members: Members, phase: str) -> None:
        self.phase = phase
        self._config = config
        self._members = members
        self._finish_at: float | None = None  # when those who still train are told to stop
        self._uploader: int | None = None  # the first learner that held the final values
        self._saved_at = 0.0  # when the final values were on disk

    def stop_stragglers(self, now: float) -> list[Send]:
        """Tell those who still train to stop, some time after the first has finished."""
        if self._finish_at is None and any(member.finished for member in self._members.present):
            self._finish_at = now + self._config.finish_wait_seconds
        actions: list[Send] = []
        if self.phase != "training" or (self._finish_at is not None and now >= self._finish_at):
            for member in self._members.values():
                if member.linked and member.training and not member.finished and not member.stop_sent:
                    member.stop_sent = True
                    actions.append(Send((member.learner_id,), Stop(reason="another learner has finished")))
        return actions

    def begins_to_drain(self, now: float) -> bool:
        if self.phase != "training" or not self._all_finished(now):
            return False
        self.phase = "draining"
        return True

    def _all_finished(self, now: float) -> bool:
        """Everybody who is here waits for the final values; who is away has been so for too long, or took leave."""
        if not self._members or self._members.may_return(now):
            return False
        if all(member.left for member in self._members.values()):
            return True
        if self._finish_at is None:  # nobody has finished: those who are away may still come back
            return False
        if now >= self._finish_at:
            return all(member.finished for member in self._members.present)
        training = [member for member in self._members.values() if member.linked and member.training]
        return bool(training) and all(member.finished for member in training)  # also those who are idle for now

    def save(self) -> list[SaveFinal]:
        if self.phase != "draining":
            return []
        self.phase = "saving"
        return [SaveFinal()]

    def saved(self, now: float) -> None:
        if self.phase == "saving":
            self.phase = "finished"
            self._saved_at = now

    def release(self, current: Sequence[Version], now: float) -> list[Send]:
        """Let those go who hold the final values (``current``), once these are on disk."""
        actions: list[Send] = []
        if self.phase != "finished":
            return actions
        for member in self._members.values():
            versions = [held.version for held in member.fragments]
            if member.linked and not member.released and versions == list(current):
                member.released = True
                member.released_at = now
                if self._uploader is None:
                    self._uploader = member.learner_id
                actions.append(Send((member.learner_id,), Released(uploads=member.learner_id == self._uploader)))
        return actions

    def done(self, now: float) -> bool:
        """The final values are saved, and every learner has them, took leave, or is away or hangs for too long."""
        if self.phase != "finished":
            return False
        timeout = self._config.link_timeout_seconds
        return all(
            member.left
            or (member.released and now - member.released_at >= timeout)
            or (not member.linked and now - member.absent_since >= timeout)  # its release may have been lost
            or (member.hangs(now) and now >= self._waits_until(member))
            for member in self._members.values()
        )

    def _waits_until(self, member: Member) -> float:
        """Return when to stop waiting for a connected learner that neither trains nor applies the final fragments."""
        active_at = max(self._saved_at, member.linked_at, member.applied_at)
        return active_at + max(self._config.finish_wait_seconds, _LONG_PAUSE_SECONDS)

    def deadlines(self) -> list[float]:
        """When those who still train are told to stop; when nobody is expected any more."""
        if self.phase == "finished":
            linked = [member for member in self._members.values() if member.linked and not member.released]
            return [self._waits_until(member) for member in linked]
        return [self._finish_at] if self._finish_at is not None and self.phase == "training" else []
