"""Finds the dataset that a learner shares if its user says so, although the fingerprints differ.

A fingerprint cannot tell other examples from the same examples in another form, such as with other line ends. The
user's word replaces only the comparison of the content. Positions must still mean the same on every learner.
"""

import itertools
from typing import NamedTuple

from hf_diloco.data.leases.identity import find_dataset
from hf_diloco.data.leases.matching import matched
from hf_diloco.data.leases.state import DatasetState, DataState
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.messages import Hello

SAME_DATA = "HF_DILOCO_SAME_DATA"
OWN_DATA = "HF_DILOCO_OWN_DATA"  # The opposite: the learner is meant to have other examples than the run.


class Declaration(NamedTuple):
    """What follows from the user's word."""

    spec: DataSpec | None  # The run knows the learner's data by this description.
    rejection_reason: str | None = None
    warnings: tuple[str, ...] = ()


def resolve_declaration(state: DataState, learner_id: int, hello: Hello) -> Declaration:
    """Give a learner the dataset that it has trained on, or else the only one that fits, if its user asks for that."""
    spec = hello.data and hello.data._replace(is_own=hello.has_own_data)
    if spec is None or not hello.declares_same_data:
        return Declaration(spec)
    spec = spec._replace(shards=spec.shards and spec.shards._replace(orders=()))
    of_others = [data for data in state.datasets.values() if set(data.learner_ids) - {learner_id}]
    if hello.num_shards is not None:
        partition = learner_id % hello.num_shards
        of_others = [data for data in of_others if partition in {who % hello.num_shards for who in data.learner_ids}]
    if (known := _recognized(state, spec)) is not None:
        # A run by steps has admitted a site's changed data as a new dataset, before the user could say that it is not.
        older = itertools.takewhile(lambda data: data is not known, state.datasets.values())
        if left := [data for data in older if learner_id in data.learner_ids and not sharing_obstacle(spec, data)]:
            return _choose(spec, left)
        if not of_others or any(data is known for data in of_others):
            return Declaration(spec)
        warning = (
            f"{SAME_DATA} has no effect on learner {learner_id}, because the run already reads its training set "
            "separately. To share one training set, start a new run with this variable on every learner."
        )
        return Declaration(spec, warnings=(warning,))
    previous = state.datasets[state.readers[learner_id].dataset] if learner_id in state.readers else None
    candidates = [previous] if previous is not None and previous.trained else of_others
    return _choose(spec, candidates) if candidates else Declaration(spec)


def declaration_hint(spec: DataSpec, data: DatasetState, action: str) -> str:
    """Return a sentence to append to a message, which shows how to declare two datasets the same, if they can be."""
    if sharing_obstacle(spec, data):
        return ""
    condition = "If both sets hold the same examples and label ids in the same order"
    return f" {condition}, {action} with the variable {SAME_DATA}=1."


def sharing_obstacle(spec: DataSpec, data: DatasetState) -> str | None:
    """Return why a learner cannot use the positions of a dataset whatever their content is, as a clause."""
    shared = data.spec
    if (spec.order == "stream") != (shared.order == "stream"):
        return "only one of them is a stream"
    if data.catalog is not None:
        has_common_file = spec.shards is not None and matched(data.catalog, spec.shards._replace(samples=()))
        return None if has_common_file else "they have no file of the same name and size"
    if spec.sample is None or shared.sample is None:
        own_size = spec.in_units_of(shared).epoch_size
        return None if own_size == shared.epoch_size else f"its length is {own_size} instead of {shared.epoch_size}"
    if spec.sample.size != shared.sample.size:
        unit = "files" if spec.order == "stream" else "examples"
        return f"it has {spec.sample.size:,} {unit} instead of {shared.sample.size:,}"
    if (spec.sample.partition, spec.sample.order) != (shared.sample.partition, shared.sample.order):
        return "their partitions or the orders of their samplers differ"
    return None


def _recognized(state: DataState, spec: DataSpec) -> DatasetState | None:
    if (name := find_dataset(state.datasets, spec)) is not None:
        return state.datasets[name]
    for data in state.datasets.values():
        if data.catalog is not None and spec.shards is not None and matched(data.catalog, spec.shards):
            return data
    return None


def _choose(spec: DataSpec, candidates: list[DatasetState]) -> Declaration:
    fitting = [data for data in candidates if sharing_obstacle(spec, data) is None]
    if len(fitting) != 1:
        problem = f"the run has {len(fitting)} that would fit" if fitting else sharing_obstacle(spec, candidates[0])
        return Declaration(
            spec,
            f"{SAME_DATA} says that this learner has the run's training set, but {problem}. Prepare the data as the "
            "run's other learners did, or unset the variable.",
        )
    if fitting[0].catalog is not None and spec.shards is not None:
        return Declaration(spec._replace(shards=spec.shards._replace(samples=())))
    return Declaration(spec._replace(same_as=fitting[0].spec.dataset))
