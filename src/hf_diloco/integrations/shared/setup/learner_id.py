"""Gives an id to a learner that was started without one, as by ``accelerate launch``.

Rank 0 asks the syncer when the script first needs the id, and passes it on to the other ranks. That may be before they
have a process group, because scripts look for their checkpoints early.
"""

import atexit
import logging
import os
import sys
import time

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import ConfigError, JoinError, OtherRankError
from hf_diloco.integrations.shared.setup import unattached
from hf_diloco.integrations.shared.setup.rank_store import (
    FIRST_RANK_SECONDS,
    RankStore,
    is_first_rank,
    num_launched_ranks,
)
from hf_diloco.learner.identity import Identity, default_state_dir
from hf_diloco.links.port.inquiry import ask
from hf_diloco.links.port.syncer_wait import REQUEST_SECONDS, StartingError, SyncerWait
from hf_diloco.links.port.token import read_token
from hf_diloco.storage.status_file import Status, as_status
from hf_diloco.systems import after_fork

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.2
_SET_ID = "set HF_DILOCO_LEARNER_ID to a number that no other learner of this run uses"

# The keys are the syncer's address and the auth token. The newest entry comes last.
_assigned: dict[tuple[str, str], int] = {}


def become_learner(plugin: DiLoCoPlugin) -> None:
    """Make sure that a plugin with a syncer has a learner id. See `assign_learner_id` for the exceptions."""
    unattached.watch.end()
    if plugin.learner_id is None:
        check_process_group()
        assign_learner_id(plugin)


def assign_learner_id(plugin: DiLoCoPlugin) -> None:
    """Set ``plugin.learner_id`` if the plugin has a syncer but no id. A process gets one id in each run.

    Raises:
        ConfigError: The auth token is missing, or the ranks cannot share an id.
        JoinError: The syncer is unreachable or rejects the auth token, or the id cannot be stored.
        OtherRankError: Rank 0 has not passed on its id.
    """
    if not plugin.syncer or plugin.learner_id is not None:
        return
    store = RankStore.find()
    if store is None and max(num_launched_ranks(), _process_group_size()) > 1:
        raise ConfigError(
            "The ranks of this learner cannot share an id, because WORLD_SIZE, MASTER_ADDR or MASTER_PORT is not set. "
            f"Start them with `accelerate launch` or `torchrun`, or {_SET_ID}."
        )
    # A notebook may join several runs at one address, which have different tokens. Only rank 0 needs to have the token.
    run = plugin.syncer, "" if store else plugin.read_token()
    if run not in _assigned:
        _assigned[run] = _share_id(plugin, store) if store else _request_id(plugin)
    plugin.learner_id = _assigned[run]


def current_learner_id() -> int | None:
    """Return the id that this process gets from the syncer, or None if it has not been told how to reach one."""
    address = os.environ.get("HF_DILOCO_SYNCER")
    has_token = os.environ.get("HF_DILOCO_TOKEN") or os.environ.get("HF_DILOCO_TOKEN_FILE")
    # Other nodes need no token, but must resume from the same directory as the first one.
    is_other_node = os.environ.get("GROUP_RANK", "0") != "0"
    if address and (has_token or is_other_node):
        plugin = DiLoCoPlugin()
        assign_learner_id(plugin)
        return plugin.learner_id
    return next(reversed(_assigned.values()), None)


def check_process_group() -> None:
    """Raise ``ConfigError`` if a launcher has started several ranks that would each train by themselves."""
    if num_launched_ranks() > 1 and _process_group_size() == 1:
        raise ConfigError(
            f"This is one of {num_launched_ranks()} processes (WORLD_SIZE), but they have no process group, so they "
            "cannot form one learner. Without GPUs, pass use_cpu=True to TrainingArguments, or cpu=True to "
            "Accelerator. For separate learners, run the command once for each."
        )


def _process_group_size() -> int:
    distributed = sys.modules.get("torch.distributed")
    has_group = distributed is not None and distributed.is_available() and distributed.is_initialized()
    return int(distributed.get_world_size()) if distributed and has_group else 1


def _share_id(plugin: DiLoCoPlugin, store: RankStore) -> int:
    """Request and publish the id on rank 0, and wait for it on the other ranks."""
    # The store outlives the ranks when torchrun restarts them.
    key = f"hf-diloco/learner-id/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}/{len(_assigned)}"
    if is_first_rank():
        learner_id = _request_id(plugin)
        store.publish(key, str(learner_id))
        return learner_id
    wait_seconds = FIRST_RANK_SECONDS + plugin.join_timeout_seconds
    began_at = time.monotonic()
    has_reported = False
    while (text := store.read(key)) is None:
        waited_seconds = time.monotonic() - began_at
        if waited_seconds >= wait_seconds:
            raise OtherRankError(f"Rank 0 has not passed on the learner's id. Check its output, or {_SET_ID}.")
        if waited_seconds >= 2 * plugin.join_timeout_seconds and not has_reported:
            has_reported = True
            logger.warning(
                "Waiting up to %.0f s for the learner's id from rank 0. To avoid this, %s.", wait_seconds, _SET_ID
            )
        time.sleep(_POLL_SECONDS)
    return int(text)


def _request_id(plugin: DiLoCoPlugin) -> int:
    token = read_token(plugin.read_token())
    identity: Identity | None = None
    learner_id: int | None = None

    def request() -> None:
        nonlocal identity, learner_id
        answer = ask(*plugin.address, token, REQUEST_SECONDS)
        if not answer.status:
            raise StartingError
        status = as_status(answer.status)
        identity = identity or _hold_identity(answer.run_id, token.secret, status)
        learner_id = identity.request_id(plugin, answer.run_id, status, logger.warning)

    SyncerWait(plugin).retry(request, logger.warning)
    assert learner_id is not None
    return learner_id


def _hold_identity(run_id: str, secret: str, status: Status) -> Identity:
    """Lock an identity for the life of this process."""
    state_dir = default_state_dir(run_id, secret).absolute()
    try:
        identity = Identity(state_dir, sys.argv, run_id, status)
    except OSError as error:
        raise JoinError(
            f"The learner cannot keep its id in {state_dir}: {error}. Start it in a writable directory that supports "
            f"locks, or {_SET_ID}."
        ) from error
    atexit.register(identity.close)
    # DataLoader workers outlive a killed learner by seconds, and would keep its identity from the next process.
    after_fork(identity.close)
    return identity
