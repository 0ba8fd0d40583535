"""Finds the ways in which a learner's training data would spoil the run's epochs or its held-out data."""

from collections.abc import Iterator, Mapping

from hf_diloco.data.leases.declaration import OWN_DATA, SAME_DATA, declaration_hint
from hf_diloco.data.leases.identity import (
    describe_dataset,
    first_difference,
    is_edited_copy,
    position_conflict,
    whole_difference,
)
from hf_diloco.data.leases.matching import changes
from hf_diloco.data.leases.state import DatasetState, DataState
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.messages import Hello
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution, training_others
from hf_diloco.syncer.learners.difference import Difference

_RESTART = "restart the learner"


def dataset_differences(
    run_spec: RunSpec, data: Distribution, learner_id: int, hello: Hello, members: Mapping[int, Member]
) -> Iterator[Difference]:
    """Compare a dataset that the syncer would distribute with those that the run has."""
    if hello.data is None:
        return
    spec, state = data.as_stored(hello.data), data.state
    others = training_others(learner_id, members)
    if reason := data.why_reordered(learner_id, hello, others):
        yield Difference("positions", reason)
    if known := state.datasets.get(spec.dataset):
        if conflict := position_conflict(spec, known.spec):
            yield Difference("positions", conflict)
        elif not (hello.has_own_data or hello.held):
            yield from _other_files(spec, known, others)
        return

    previous = state.datasets[state.readers[learner_id].dataset] if learner_id in state.readers else None
    if previous is not None and (previous.is_closed or not previous.trained):
        previous = None
    if previous is not None and run_spec.num_epochs is not None:
        yield Difference(
            "positions",
            f"{_describe_change(spec, previous)} Its epochs cannot be resumed. Restore the data and seed any split or "
            f"shuffle, or start a new run. To add data to this run, use a new learner id and {OWN_DATA}=1."
            + declaration_hint(spec, previous, _RESTART),
        )
    if not hello.held:
        yield from _edited_copies(spec, data, members)

    yield from _other_wholes(spec, state, others)
    common = (one for one in state.datasets.values() if _is_common(one, learner_id, others))
    if not hello.has_own_data and (other := next(common, None)):
        yield Difference(
            "dataset",
            f"Its training set is not the run's: {first_difference(spec, other.spec)}. Examples would be trained on "
            "twice, and those that one learner holds out could be trained on by another. Use the same files and "
            "num_proc on every machine, sort every set, and seed every split and shuffle, which may need a new run. "
            f"If it is meant to train on other data, set {OWN_DATA}=1." + declaration_hint(spec, other, _RESTART),
        )
    elif previous is not None:
        text = f"{_describe_change(spec, previous)} The new one is read from its start."
        yield Difference("declared dataset", text + declaration_hint(spec, previous, _RESTART))


def reader_differences(
    run_spec: RunSpec, learner_id: int, hello: Hello, members: Mapping[int, Member], *, has_merged: bool
) -> Iterator[Difference]:
    """Find another reader, present or past, of the data that a new process reads without the syncer's help.

    ``has_merged`` means that the run has trained some of its data, and has more to train.
    """
    if hello.held:
        return
    reason = _why_undivided(run_spec, hello)
    others = training_others(learner_id, members)
    if hello.num_shards:
        yield from _second_reader_of_partition(learner_id, hello.num_shards, others, is_divided=not reason)
    if not reason or hello.has_own_data:
        return
    remedy = (
        "Give every learner a dataloader that can be divided, or train on hf_diloco.shard_dataset(dataset) in a new "
        f"run. If each process reads other examples anyway, as from a shared queue, set {OWN_DATA}=1."
    )
    if others:
        problem = f"It would read the same examples as learner {others[0]}."
    elif has_merged and not hello.resumed_at:
        problem = "Unless it resumes from a checkpoint, it would read the examples that the run has trained on again."
    else:
        return
    yield Difference("undivided data", f"Its training data cannot be divided, because {reason}. {problem} {remedy}")


def _why_undivided(run_spec: RunSpec, hello: Hello) -> str:
    """Return why a learner reads all of its data, unless the user has turned distribution off for it or the run."""
    first = run_spec.hello
    if first.data is not None:
        return hello.why_undivided
    if not first.why_undivided:
        return ""
    return hello.why_undivided if hello.data is None else f"the run began without that, since {first.why_undivided}"


def _second_reader_of_partition(
    learner_id: int, num_shards: int, others: list[int], *, is_divided: bool
) -> Iterator[Difference]:
    readers = {who % num_shards: who for who in others}
    shard = learner_id % num_shards
    if shard not in readers:
        return
    remedy = "Set HF_DILOCO_NUM_SHARDS to at least the number of learners in a new run."
    vacant = next((one for one in range(num_shards) if one not in readers), None)
    if vacant is not None:
        remedy = f"To read shard {vacant}, which has no reader, restart it with HF_DILOCO_LEARNER_ID={vacant}."
    text = f"It reads shard {shard} of {num_shards}, as learner {readers[shard]} does. {remedy}"
    yield Difference("partition" if is_divided else "undivided data", text)


def _is_common(data: DatasetState, learner_id: int, others: list[int]) -> bool:
    """Return whether every learner that has declared nothing must have this dataset."""
    # For example, the script failed on its first batch, and the user has fixed the data.
    is_given_up = not data.trained and learner_id in data.learner_ids and set(others).isdisjoint(data.learner_ids)
    return not (data.spec.is_own or data.is_closed or is_given_up)


def _other_files(spec: DataSpec, data: DatasetState, others: list[int]) -> Iterator[Difference]:
    """Compare the files of a stream with those that others are reading. Users change them while all are stopped."""
    readers = [who for who in others if who in data.learner_ids]
    if spec.shards is None or data.catalog is None or not readers:
        return
    num_added, num_removed, _ = changes(data.catalog, spec.shards)
    if num_added or num_removed:
        yield Difference(
            "dataset",
            f"Its training stream has {num_added:,} files that learner {readers[0]} lacks, and lacks {num_removed:,} "
            "of that learner's, so one could train on files that the other holds out. Use the same files on every "
            f"machine. To change them, stop all learners first. If they are meant to differ, set {OWN_DATA}=1.",
        )


def _other_wholes(spec: DataSpec, state: DataState, others: list[int]) -> Iterator[Difference]:
    """Compare the dataset that a learner has partitioned with those of the learners that are training."""
    for who in others:
        reader = state.readers.get(who)
        if reader and (difference := whole_difference(spec, state.datasets[reader.dataset].spec)):
            yield Difference(
                "dataset",
                f"It passes another dataset to shard_dataset than learner {who}: {difference}. Their partitions would "
                "overlap, and other examples would never be trained on. Sort the files, and seed every split and "
                "shuffle before that call, which may need a new run. If both have the same examples in the same "
                f"order, set {SAME_DATA}=1.",
            )


def _edited_copies(spec: DataSpec, data: Distribution, members: Mapping[int, Member]) -> Iterator[Difference]:
    """Find the datasets whose epochs a new machine would begin again, instead of replacing their readers."""
    for awaited in data.awaited(members):
        if awaited.trained and is_edited_copy(spec, awaited.spec):
            readers = sorted(members.keys() & awaited.learner_ids)
            yield Difference(
                "positions",
                f"This learner has an edited copy of the run's training set: {first_difference(spec, awaited.spec)}. "
                "Its epochs cannot be resumed. Restore the data, or start a new run. To train the copy from its first "
                f"epoch instead, run `hf-diloco evict` for learners {readers}, and set {OWN_DATA}=1."
                + declaration_hint(spec, awaited, _RESTART),
            )


def _describe_change(spec: DataSpec, previous: DatasetState) -> str:
    return (
        f"Its training set changed from ({describe_dataset(previous.spec)}) to ({describe_dataset(spec)}): "
        f"{first_difference(spec, previous.spec)}."
    )
