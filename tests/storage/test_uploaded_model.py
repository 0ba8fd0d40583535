"""An uploaded model replaces the earlier one only when it is complete, and damage is found."""

import msgspec
import pytest
import torch
from safetensors.torch import save_file

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.catalog.scores import ScriptScore
from hf_diloco.storage.uploaded_model import UploadedModel

pytestmark = pytest.mark.fast

OLD, NEW = ScriptScore(value=2.0), ScriptScore(value=1.0)


def reopened(directory):
    model = UploadedModel(directory)
    return model.verify(), {name: value.item() for name, value in model.tensors().items()}


@pytest.mark.parametrize("is_of_format_14", [False, True])
def test_earlier_model_stays_until_the_next_is_complete(tmp_path, is_of_format_14):
    model, old = UploadedModel(tmp_path), {"a": torch.tensor(2.0), "b": torch.tensor(2.0)}
    if is_of_format_14:
        save_file(old, tmp_path / "2.safetensors")
        (tmp_path / "score.json").write_bytes(msgspec.json.encode(OLD))
        model.verify()
    else:
        model.add_part(old, OLD)
    model.add_part({"a": torch.tensor(1.0)}, None)
    assert reopened(tmp_path) == (OLD, {"a": 2.0, "b": 2.0})
    model.add_part({"b": torch.tensor(1.0)}, NEW)
    assert reopened(tmp_path) == (NEW, {"a": 1.0, "b": 1.0})
    assert len(list(tmp_path.glob("*.safetensors"))) == 2


@pytest.mark.parametrize("name", ["index.json", "part-0.safetensors"])
def test_damage_is_found(tmp_path, name):
    UploadedModel(tmp_path).add_part({"a": torch.tensor(1.0)}, NEW)
    (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:-1] + b"\0")
    with pytest.raises(DiLoCoError):
        UploadedModel(tmp_path).verify()
