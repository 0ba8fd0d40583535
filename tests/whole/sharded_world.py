"""A run with several syncer shards inside this process."""

import threading
from pathlib import Path
from typing import Any

from killable_world import KillableWorld
from support.children import DEADLINE_SECONDS, wait_until
from support.faulty_links import FaultyHub

from hf_diloco.links.sharded import ShardedLink
from hf_diloco.protocol.messages import ShardEndpoint
from hf_diloco.protocol.shards import FIRST_SHARD_LINK_ID
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.shards.service import ShardService


class ShardedWorld(KillableWorld):
    """An in-process run with one thread, directory and port per shard. A restarted shard gets a new port."""

    def __init__(self, path: Path, *, seed: int | None = None, **settings: Any) -> None:
        super().__init__(path, seed=seed, **settings)
        self.path = path
        self._seed = seed
        self.ports: list[FaultyHub] = []
        self.shards: dict[int, tuple[ShardService, threading.Thread]] = {}
        self._connect, self.hub.connect = self.hub.connect, self._connect_learner
        self.start_shards()

    def _connect_learner(self, learner_id: int, incarnation: str = "0") -> ShardedLink:
        coordinator = self._connect(learner_id, incarnation)
        return ShardedLink(coordinator, lambda shard: self.ports[shard.port].connect(learner_id, incarnation))

    def shard(self, index: int, path: Path | None = None) -> ShardService:
        port = len(self.ports)
        hub = FaultyHub(seed=None if self._seed is None else self._seed + 1000 * (port + 1))
        self.ports.append(hub)

        def listen(_timeout_seconds: float) -> tuple[FaultyHub, ShardEndpoint]:
            hub.open()
            return hub, ShardEndpoint(index, "", port, None)

        directory = RunDirectory(path or self.path / f"shard-{index}")
        return ShardService(index, directory, self._connect(FIRST_SHARD_LINK_ID + index), listen)

    def start_shards(self) -> None:
        """Start the shards that are not running."""
        for index in set(range(1, self.settings["syncer_shards"])) - self.shards.keys():
            service = self.shard(index)
            self.shards[index] = service, self.start(service.run)

    def kill_shards(self, *indices: int) -> None:
        """Simulate a crash of the given shards (all by default) by stopping them, which does not save their state."""
        victims = [self.shards.pop(index) for index in indices or list(self.shards)]
        for service, _ in victims:
            service.stop()
        for _, thread in victims:
            thread.join(DEADLINE_SECONDS)
            assert not thread.is_alive()

    def stop_syncer(self) -> None:
        self.syncer.stop()
        self.syncer_thread.join(DEADLINE_SECONDS)
        assert not self.syncer_thread.is_alive()

    def stop_waiting_syncer(self) -> None:
        self.stop_syncer()
        assert "Stopped while waiting for syncer shards" in str(self.failures.pop())
        assert self.tape("finish")[-1]["stopped"]

    def await_merges(self, *fragment_indices: int, times: int = 1) -> None:
        """Wait until the given fragments (all by default) have been merged again."""
        before = len(self.tape("round"))
        wanted = fragment_indices or range(self.settings["num_fragments"])

        def are_merged() -> bool:
            assert not self.failures
            merged = [line["fragment_index"] for line in self.tape("round")[before:]]
            return all(merged.count(index) >= times for index in wanted)

        wait_until(are_merged, f"merges of fragments {list(wanted)}")

    def await_warning(self, text: str) -> None:
        wait_until(lambda: any(text in line["text"] for line in self.tape("warning")), f"the warning {text!r}")
