"""Tests frozen tensors that support as few operators as the quantized weights of torchao."""

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from hf_diloco.errors import DiLoCoWarning, UnsupportedError
from hf_diloco.learner.model.parameters import ModelParameters

pytestmark = pytest.mark.fast

CODES = torch.arange(16, dtype=torch.int8).view(4, 4)


class Opaque(torch.Tensor):
    """Supports only what ``nn.Parameter`` needs."""

    def __new__(cls, codes, scale):
        tensor = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
        tensor.codes, tensor.scale = codes, torch.as_tensor(scale)
        return tensor

    @classmethod
    def __torch_dispatch__(cls, operator, types, args, kwargs=None):
        if operator is torch.ops.aten.detach.default:
            return cls(args[0].codes, args[0].scale)
        raise NotImplementedError(operator)


class Traceable(Opaque):
    def __tensor_flatten__(self):
        return ["codes", "scale"], None


class Dequantizable(Opaque):
    def dequantize(self):
        return self.codes * self.scale


class LikeNf4(Opaque):
    @staticmethod
    def dequantize(codes, scale):
        return codes * scale

    def get_original_weight(self):
        return self.dequantize(self.codes, self.scale)


class Transparent(Opaque):
    """Runs every operator on its values."""

    @classmethod
    def __torch_dispatch__(cls, operator, types, args, kwargs=None):
        if operator is torch.ops.aten.detach.default:
            return cls(args[0].codes, args[0].scale)
        return operator(*(one.codes * one.scale if isinstance(one, cls) else one for one in args), **kwargs or {})


def nested(codes, scale):
    return Traceable(Opaque(codes, 1.0), scale)


def parameters_with(weight, *, has_adapter=True):
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])
    model[0].weight = nn.Parameter(weight, requires_grad=False)
    return ModelParameters(get_peft_model(model, LoraConfig(target_modules=["0", "1"])) if has_adapter else model)


def digest(weight):
    return parameters_with(weight).auxiliary_digest()


@pytest.mark.parametrize("kind", [Opaque, Traceable, Dequantizable, LikeNf4, Transparent, nested])
def test_base_model_is_identified_by_its_codes_and_scales(kind):
    assert digest(kind(CODES, 0.5)) == digest(kind(CODES.clone(), 0.5))
    assert len({digest(kind(CODES, 0.5)), digest(kind(CODES, 0.25)), digest(kind(CODES.T, 0.5))}) == 3


@pytest.mark.parametrize("kind", [Dequantizable, LikeNf4, Transparent])
def test_readable_tensor_has_the_digest_of_its_values_as_in_stored_runs(kind):
    assert digest(kind(CODES, 0.5)) == digest(CODES * 0.5)


def test_run_without_an_adapter_stores_dequantized_values_and_refuses_to_load_others():
    parameters = parameters_with(Dequantizable(CODES, 0.5), has_adapter=False)
    [(name, value)] = parameters.auxiliary_values()
    assert type(value) is torch.Tensor
    assert torch.equal(value, CODES * 0.5)
    parameters.write_auxiliary([(name, value)])
    with pytest.raises(UnsupportedError, match=r"'0\.weight' differs from the run's"):
        parameters.write_auxiliary([(name, value + 1)])


def test_opaque_tensor_without_an_adapter_is_compared_but_not_stored():
    with pytest.warns(DiLoCoWarning, match="RUN_DIR/model will lack them"):
        first, second = (parameters_with(Opaque(CODES, scale), has_adapter=False) for scale in (0.5, 0.25))
    assert not list(first.auxiliary_values())
    assert first.auxiliary_digest() != second.auxiliary_digest()
