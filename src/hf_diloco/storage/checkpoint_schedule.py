"""Decides how often the syncer writes a checkpoint.

Every merge is in the journal, so a checkpoint only shortens a recovery and frees the journal's space. A recovery takes
time in proportion to the journal, which therefore sets the interval of a large model.
"""

from hf_diloco.core.settings import SyncerConfig

# After writing a checkpoint, the syncer pauses this many times as long, so that checkpoints take a tenth of the time.
PAUSE_PER_WRITE = 9
# A checkpoint has the parameters twice and their momentum.
CHECKPOINT_BYTES_PER_PARAMETER = 12
# A journal of twice that size leaves the checkpoints a third of all writes. In int8, it has 24 merges of each fragment.
_LONG_JOURNAL_BYTES_PER_PARAMETER = 2 * CHECKPOINT_BYTES_PER_PARAMETER
SHORT_JOURNAL_BYTES_PER_PARAMETER = 8
# Less than this replays in a moment, so a checkpoint would cost more than it saves.
_MIN_JOURNAL_BYTES = 64 << 20
# With slow steps, the journal fills too slowly to leave points to roll back to, so checkpoints are also due by time.
# Those are spaced so that they write this many bytes per second on average, but are at most half an hour apart.
_TIMED_BYTES_PER_SECOND = 1e6
_MAX_PAUSE_SECONDS = 1800.0


def max_journal_bytes(num_parameters: float, *, is_long: bool = False) -> float:
    """Return the size of a journal above which a checkpoint is due."""
    per_parameter = _LONG_JOURNAL_BYTES_PER_PARAMETER if is_long else SHORT_JOURNAL_BYTES_PER_PARAMETER
    return max(per_parameter * num_parameters, _MIN_JOURNAL_BYTES)


def allows_long_journal(config: SyncerConfig) -> bool:
    """Return whether the settings accept a longer recovery in exchange for fewer checkpoints."""
    return config.is_automatic("checkpoint_every_seconds")


def free_bytes_for_short_journal(num_parameters: int) -> float:
    """Return the free space that a short journal needs, with the merges that arrive until its checkpoint starts."""
    return (SHORT_JOURNAL_BYTES_PER_PARAMETER + 1) * num_parameters


def free_bytes_for_long_journal(num_parameters: int) -> float:
    """Return the free space that a long journal needs. It is deleted after one more journal and two checkpoints."""
    journals = max_journal_bytes(num_parameters, is_long=True) + max_journal_bytes(num_parameters)
    return journals + 2 * CHECKPOINT_BYTES_PER_PARAMETER * num_parameters


def checkpoint_pause_seconds(config: SyncerConfig, write_seconds: float, num_parameters: float = 0) -> float:
    """Return the time from the end of a checkpoint that took ``write_seconds`` to the start of the next one.

    Omit ``num_parameters`` for the shortest pause, which does not spare the disk.
    """
    if not config.is_automatic("checkpoint_every_seconds"):
        return config.checkpoint_every_seconds
    by_size = min(CHECKPOINT_BYTES_PER_PARAMETER * num_parameters / _TIMED_BYTES_PER_SECOND, _MAX_PAUSE_SECONDS)
    return max(config.checkpoint_every_seconds, PAUSE_PER_WRITE * write_seconds, by_size)
