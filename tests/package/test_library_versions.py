"""Tests for the errors that a library's new release causes if it lacks a private name."""

import sys
from pathlib import Path

import datasets
import pytest
import torch
from transformers import Trainer

import hf_diloco
from hf_diloco.errors import UnsupportedError
from hf_diloco.integrations.shared.overrides import Hooks, Override
from hf_diloco.libraries import TESTED_VERSIONS, private_names

pytestmark = pytest.mark.fast


def names_tested(library):
    return pytest.raises(UnsupportedError, match=f"pip install {library}=={TESTED_VERSIONS[library]}")


def test_tested_versions_are_the_pinned_ones():
    pinned = (Path(__file__).parents[2] / "constraints.txt").read_text().split()
    assert {f"{library}=={version}" for library, version in TESTED_VERSIONS.items()} <= set(pinned)


def test_removed_method_names_the_library_of_the_base_class(monkeypatch):
    class Custom(Trainer):
        pass

    monkeypatch.delattr(Trainer, "_load_best_model")
    with names_tested("transformers"):
        Override(Custom, "_load_best_model", print)


def test_removed_attribute_is_explained_inside_an_overridden_method():
    model = torch.nn.Identity()
    del model._non_persistent_buffers_set
    with Hooks() as hooks:
        hooks.override(model, "forward", lambda _: model._non_persistent_buffers_set)
        with names_tested("torch"):
            model.forward()


@pytest.mark.parametrize("removed", ["attribute", "class"])
def test_removed_internals_of_streams_are_explained(monkeypatch, removed):
    stream = datasets.Dataset.from_dict({"a": [1, 2]}).to_iterable_dataset()
    shard_dataset = hf_diloco.shard_dataset
    if removed == "attribute":
        del stream._ex_iterable
    else:
        monkeypatch.delitem(sys.modules, "hf_diloco.data.partition.streams", raising=False)
        monkeypatch.delattr("datasets.iterable_dataset._BaseExamplesIterable")
    with names_tested("datasets"):
        shard_dataset(stream, num_shards=2, shard=0)


def test_mistakes_of_the_script_are_left_alone():
    with pytest.raises(AttributeError), private_names():
        torch.nn.Identity()._mistyped()
    with pytest.raises(ImportError), private_names():
        from torch import mistyped  # noqa: F401
