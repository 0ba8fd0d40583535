"""A run whose syncer is restarted with other settings, or on an empty disk."""

import shutil
from typing import Any

from in_process_world import DyingSyncer
from sharded_world import ShardedWorld
from support.children import wait_until

from hf_diloco import SyncerConfig
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.history.restore import restore_if_empty


class StoredWorld(ShardedWorld):
    """An in-process run with the operator's controls."""

    def resume(self, settings: dict[str, Any] | None = None, **options: Any) -> None:
        """Start the syncer again, and wait until it has recovered. ``options`` are arguments of ``Syncer``."""
        self.settings |= settings or {}
        num_recovered = len(self.tape("recovered"))
        self.syncer = DyingSyncer(SyncerConfig(**self.settings), self.hub, self.directory, **options)
        self.syncer_thread = self.start(self.syncer.run)
        self.start_shards()
        wait_until(lambda: self.failures or len(self.tape("recovered")) > num_recovered, "the recovery")
        assert not self.failures

    def lose_disks(self) -> int | None:
        """Kill the syncer and its shards, delete their directories, and restore the run from its mirror."""
        self.kill_syncer()
        self.kill_shards()
        self.syncer.mirror._wait(lambda: False)  # a real crash would end the upload
        for path in (self.directory.path, *self.path.glob("shard-*")):
            shutil.rmtree(path)
        return restore_if_empty(RunDirectory(self.directory.path), self.settings["mirror"])
