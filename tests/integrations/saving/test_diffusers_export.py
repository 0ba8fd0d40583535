"""Tests that an exported diffusion adapter computes the same after each way of loading it."""

import pytest
import torch
from peft import LoraConfig

from hf_diloco.integrations.shared.saving.model_files import model_files
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.syncer.export.model_directory import export_model

pytestmark = pytest.mark.long


def stable_diffusion():
    """Return a pipeline, its denoiser, and a function that runs the denoiser."""
    from diffusers import DDPMScheduler, StableDiffusionPipeline, UNet2DConditionModel

    torch.manual_seed(0)
    blocks = {"down_block_types": ["CrossAttnDownBlock2D"], "up_block_types": ["UpBlock2D"], "mid_block_type": None}
    sizes = {"block_out_channels": [8], "cross_attention_dim": 8, "norm_num_groups": 2, "attention_head_dim": 2}
    model = UNet2DConditionModel(sample_size=64, layers_per_block=1, **blocks, **sizes)
    scheduler = DDPMScheduler(steps_offset=1, clip_sample=False)
    pipeline = StableDiffusionPipeline(None, None, None, model, scheduler, None, None, requires_safety_checker=False)
    inputs = torch.randn(1, 4, 4, 4), 1, torch.randn(1, 2, 8)
    return pipeline, model, lambda: model.eval()(*inputs).sample


def flux():
    from diffusers import FluxPipeline, FluxTransformer2DModel

    torch.manual_seed(0)
    sizes = {"attention_head_dim": 8, "num_attention_heads": 1, "joint_attention_dim": 8, "pooled_projection_dim": 8}
    model = FluxTransformer2DModel(in_channels=4, num_layers=1, num_single_layers=1, axes_dims_rope=(2, 2, 4), **sizes)
    inputs = [torch.rand(shape) for shape in ((1, 2, 4), (1, 2, 8), (1, 8), (1,), (2, 3), (2, 3))]
    return FluxPipeline(*[None] * 6, model), model, lambda: model.eval()(*inputs).sample


@pytest.mark.parametrize(
    ("make", "options", "suits_pipelines"),
    [
        (stable_diffusion, {}, True),
        (stable_diffusion, {"use_rslora": True, "alpha_pattern": {"to_v": 1}}, True),
        (stable_diffusion, {"use_dora": True}, True),
        (flux, {}, True),
        (stable_diffusion, {"rank_pattern": {"to_v": 3}}, False),
        (stable_diffusion, {"init_lora_weights": "olora"}, False),
    ],
)
def test_adapter_loads_into_its_model_and_its_pipeline(tmp_path, make, options, suits_pipelines):
    _, model, predict = make()
    untrained = predict()
    model.add_adapter(LoraConfig(r=2, lora_alpha=5, lora_dropout=0.1, target_modules=["to_q", "to_v"], **options))
    parameters = ModelParameters(model)
    for weight in parameters.trainable.values():
        weight.data.normal_(std=0.3)
    expected = predict()
    assert not torch.allclose(expected, untrained, atol=1e-3)
    out = tmp_path / "model"
    notice = export_model(parameters.trainable, dict(parameters.auxiliary_values()), model_files(parameters), out)

    _, model, predict = make()
    model.load_lora_adapter(str(out), prefix=None, weight_name="pytorch_lora_weights.safetensors")
    torch.testing.assert_close(predict(), expected)

    _, model, predict = make()
    unscaled = {"prefix": None, "weight_name": "lora_adapter.safetensors", "adapter_name": "default"}
    model.load_lora_adapter(str(out), **unscaled)
    torch.testing.assert_close(predict(), expected)
    torch.testing.assert_close({name: model.get_parameter(name) for name in parameters.trainable}, parameters.trainable)
    assert (model.peft_config["default"].lora_alpha, model.peft_config["default"].lora_dropout) == (5, 0.1)
    # PEFT cannot swap the magnitudes of DoRA.
    if "use_dora" not in options:
        for name in parameters.trainable:
            model.get_parameter(name).data.zero_()
        model.load_lora_adapter(str(out), hotswap=True, **unscaled)
        torch.testing.assert_close(predict(), expected)

    if not suits_pipelines:
        assert "prefix=None" in notice
        return
    assert notice is None
    pipeline, _, predict = make()
    pipeline.load_lora_weights(str(out))
    torch.testing.assert_close(predict(), expected)
