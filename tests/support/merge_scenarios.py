"""Runs every merge rule and revision on fixed updates. It uses only names that release 0.12.0 has too.

To pin the results of a release: PYTHONPATH=CHECKOUT/src python merge_scenarios.py > ../releases/COMMIT/merges.json
With --digests, it prints the digests of both implementations instead, which depend on the processor.
"""

import json
import sys

import numpy as np
import torch

from hf_diloco.algorithm.codec import Encoded, digest, encode
from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.kernels import recorded_arithmetic
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.revisions import REVISIONS
from hf_diloco.core.settings import SyncerConfig, config_from_stored, config_to_dict
from hf_diloco.protocol.messages import Formats, Shares, Version
from hf_diloco.storage.global_model.state import GlobalState

ARITHMETICS = ("tensor", "fused-1")
MODELS = {  # shapes and adapters
    "llama": ({"embed_tokens.weight": (70, 40), "up.weight": (40, 96), "norm.weight": (40,)}, []),
    "classifier": ({"conv.weight": (36, 4, 3, 3), "experts": (2, 33, 20), "classifier.weight": (5, 36)}, []),
    "lora": ({"lora_A": (4, 64), "lora_B": (64, 4), "score.weight": (2, 64)}, ["lora_A", "lora_B"]),
}


def median(updates, weights):
    return updates.median(dim=0).values


def adam(parameters):
    return torch.optim.Adam(parameters, lr=0.01, eps=0.01)


def stored(revision=3, **settings):
    """Return the settings of a run that an earlier release started. Only such a run can have the rule `auto`."""
    values = config_to_dict(SyncerConfig(**settings)) | {"revision": revision}
    return config_from_stored(values | {"merge": "auto"} if settings.get("merge") == "auto" else values)


SETTINGS = {
    **{f"rms, revision {revision}": stored(revision) for revision in (1, 2, 3)},
    **{name: stored(merge=name) for name in ("rda", "rda-per-tensor", "average", "balanced", "orthogonal", "auto")},
    "auto without a boost": stored(1, merge="auto", outer_boost=0.0),
    "rms with a larger boost": stored(outer_boost=2.0),
    "rms with Nesterov momentum": stored(merge="rms", outer_lr=0.8, outer_momentum=0.6, outer_boost=1.0),
    "rms without momentum": stored(merge="rms", outer_momentum=0.0),
    "paper": stored(preset="paper"),
    "custom merge": stored(merge=median),
    "custom optimizer": stored(outer_optimizer=adam),
}
if 4 in REVISIONS:  # Release 0.12.0 lacks it.
    SETTINGS["rms, revision 4"] = stored(4)
    SETTINGS["revision 4 with a larger boost"] = stored(4, outer_boost=2.0)
    SETTINGS["revision 4 without a boost"] = stored(4, merge="rms", outer_boost=0.0)
# The step, the size of the updates, how they count, their format, and their damping if the rule has any
MERGES = [
    (6, 0.004, Shares(4), "bf16", None),
    (30, 0.015, Shares(2), "int4", None),
    (200, 0.02, Shares(16, step_scale=0.5), "int2", None),
    (212, 0.1, Shares(4), "int8", Damping(0.5, 64)),
    (236, 0.07, Shares(3, step_scale=0.8, diverged_share=0.25), "int4", Damping(0.707, 16)),
    (260, 0.05, Shares(4), "fp32", None),
    (270, 0.01, Shares(1), "bf16", Damping(0.841, 64)),
    (294, 0.01, Shares(4, step_scale=0.0, diverged_share=0.5), "bf16", None),
    (318, 0.001, Shares(8), "int4", None),
]


def run(settings, model, arithmetic):
    """Yield the global state after each of the merges."""
    shapes, adapters = MODELS[model]
    state = GlobalState(FragmentLayout.build(shapes, 1, adapters=adapters), SETTINGS[settings])
    state.arithmetic = recorded_arithmetic(arithmetic)
    size = state.layout.num_parameters
    random = np.random.RandomState(0)  # whose numbers are the same in all versions

    def normal():
        return torch.from_numpy(random.standard_normal(size).astype(np.float32))

    state.set_initial(0, normal())
    shared = normal() + 1  # gives the updates a dominant direction, and lets them agree with the momentum
    for step, update_size, shares, wire_format, damping in MERGES:
        accumulator = state.new_accumulator(0)
        for weight in (1.0, 2.0, 3.0):
            accumulator.add(Encoded(encode(update_size * (normal() + shared / 2), "bf16"), "bf16", size), weight)
        state.merge(
            0,
            accumulator.result() if shares.step_scale else None,
            Version(1, step),
            {0: ""},
            shares,
            diverged=update_size * normal() if shares.diverged_share else None,
            formats=Formats(wire_format, wire_format),
            damping=damping if settings in ("rms, revision 3", "rms, revision 4") else None,
        )
        yield state


def summarize(settings, model, arithmetic):
    """Return the length and two projections of each step and each momentum, which every processor computes alike."""
    rows, before = [], None
    for state in run(settings, model, arithmetic):
        tensors = {name: tensor.double().numpy() for name, tensor in state.live_tensors(0).items()}
        initial, *directions = np.random.RandomState(0).standard_normal((3, len(tensors["value"])))
        change = tensors["value"] - (initial.astype(np.float32) if before is None else before)
        before = tensors["value"]
        for vector in (change, tensors.get("momentum", 0 * change)):
            projections = [vector @ direction for direction in directions]
            rows.append([float(f"{number:.6g}") for number in (np.linalg.norm(vector), *projections)])
    return rows


def digests(settings, model, arithmetic):
    """Return the digests of the exact value, the published value and the momentum after each merge."""
    return [
        {name: digest(tensor + 0.0) for name, tensor in state.live_tensors(0).items() if "optimizer" not in name}
        for state in run(settings, model, arithmetic)
    ]


if __name__ == "__main__":
    cases = {f"{settings}: {model}": (settings, model) for settings in SETTINGS for model in MODELS}
    if "--digests" in sys.argv:
        results = {name: [digests(*case, arithmetic) for arithmetic in ARITHMETICS] for name, case in cases.items()}
    else:
        results = {name: summarize(*case, "tensor") for name, case in cases.items()}
    print("{\n" + ",\n".join(f"{json.dumps(name)}: {json.dumps(rows)}" for name, rows in results.items()) + "\n}")
