"""Measures in virtual time how much one faulty learner of four harms the model, and how often healthy ones are blamed.

    python benchmarks/quality/faulty_learner.py

The model is a character-level MLP, trained with AdamW on the source code of `torch.nn`. A faulty run is
compared with one in which the fourth learner stops when the fault begins, so both merge the same healthy tokens. A
learner that recovers after a reset keeps training, so that run is compared with four healthy learners instead.
Exits with 1 if a loss is more than 1 % higher, or if healthy runs lose more than 0.1 % of their updates or a learner.
A learner whose data becomes harder may have updates rejected, but must not be excluded.
"""

import argparse
import statistics
import sys
from collections import Counter
from dataclasses import dataclass
from functools import cache, partial

import torch
from torch import Tensor, nn
from torch.nn import functional
from workloads.data import dataset
from workloads.tasks import TASKS

from hf_diloco import SyncerConfig
from hf_diloco.core.fragments import Fragment
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.optimizer.mean_rate import MeanRate
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

CONTEXT, VOCABULARY, WIDTH, LORA_RANK = 8, 128, 96, 4
LEARNING_RATE = 4e-3
# Healthy learners do best at this rate. Below it, a learner whose rate is too high may even help.
TUNED_RATE = 16e-3
HARD_SHARES = (0, 0, 0, 0.2, 0.2, 0, 1, 1, 0, 0)  # of the examples, in each tenth of a run with harder data


@dataclass(frozen=True)
class Setup:
    """The learners of a run, and what happens to them."""

    fault: str = ""  # of learner 3: "rate", "ascent", "weight" or "stop"
    onset: float = 0.0  # fraction of the run
    factor: float = 1.0  # on the learning rate
    restart: str = ""  # At the onset, learner 3 restarts with its optimizer state ("resume") or joins late ("join").
    lr: float = LEARNING_RATE
    step_seconds: tuple[float, ...] = (1, 1, 1, 1)
    batch_sizes: tuple[int, ...] = (64, 64, 64, 64)
    has_churn: bool = False
    has_lora: bool = False
    has_hard_data: bool = False  # learner 3 reads random characters in some of its examples, in two stretches


# Each fault and the run that it is compared with.
FAULTS = {
    "10x rate from the start": (Setup("rate", 0.0, 10), Setup("stop", 0.0)),
    "30x rate from the start": (Setup("rate", 0.0, 30), Setup("stop", 0.0)),
    "10x rate later": (Setup("rate", 0.3, 10), Setup("stop", 0.3)),
    "30x rate later": (Setup("rate", 0.3, 30), Setup("stop", 0.3)),
    "8x tuned rate after a resume": (Setup("rate", 0.3, 8, "resume", TUNED_RATE), Setup("stop", 0.3, lr=TUNED_RATE)),
    "8x tuned rate after a late join": (Setup("rate", 0.3, 8, "join", TUNED_RATE), Setup("stop", 0.0, lr=TUNED_RATE)),
    "diverging loss": (Setup("ascent", 0.3), Setup("stop", 0.3)),
    "corrupted weight": (Setup("weight", 0.3), Setup()),
}
HEALTHY = {
    "equal learners": Setup(),
    "speeds 1:1:2:4": Setup(step_seconds=(1, 1, 2, 4)),
    "churn": Setup(has_churn=True),
    "churn at the tuned rate": Setup(lr=TUNED_RATE, has_churn=True),
    "LoRA": Setup(has_lora=True),
    "batch sizes 1:1:4:16": Setup(batch_sizes=(16, 16, 64, 256)),
}
# Healthy runs in which a rise of the loss has to be examined, which delays some updates.
UNEVEN = {"harder data": Setup(has_hard_data=True)}


class Layer(nn.Linear):
    """A linear layer that can be frozen and given a low-rank adapter."""

    def adapt(self) -> None:
        self.down = nn.Parameter(torch.randn(LORA_RANK, self.in_features) / self.in_features**0.5)
        self.up = nn.Parameter(torch.zeros(self.out_features, LORA_RANK))

    def forward(self, inputs: Tensor) -> Tensor:
        outputs = super().forward(inputs)
        return outputs if self.weight.requires_grad else outputs + inputs @ self.down.T @ self.up.T


def build_model(seed: int, has_lora: bool) -> nn.Module:
    torch.manual_seed(seed)
    layers = [Layer(16 * CONTEXT, WIDTH), Layer(WIDTH, WIDTH), Layer(WIDTH, VOCABULARY)]
    model = nn.Sequential(nn.Embedding(VOCABULARY, 16), nn.Flatten(), layers[0], nn.GELU(), layers[1], nn.GELU())
    model.append(layers[2]).requires_grad_(not has_lora)
    for layer in layers if has_lora else ():
        layer.adapt()
    return model


def loss_of(model: nn.Module, rows: Tensor) -> Tensor:
    return functional.cross_entropy(model(rows[:, :CONTEXT]), rows[:, CONTEXT])


class Learner:
    """Implements :class:`hf_diloco.tools.simulate.virtual_learner.Model`."""

    def __init__(self, setup: Setup, learner_id: int, seed: int, num_steps: int) -> None:
        self.model = build_model(seed, setup.has_lora)
        self.weights = {name: weight for name, weight in self.model.named_parameters() if weight.requires_grad}
        self.shapes = {name: tuple(weight.shape) for name, weight in self.weights.items()}
        self.loss: float | None = None
        self._setup = setup
        self._fault = setup.fault if learner_id == 3 else ""
        self._is_faulty = False
        self._has_hard_data = setup.has_hard_data and learner_id == 3
        self._num_hard = 0  # examples per batch
        self._num_steps = num_steps
        self._batch_size = setup.batch_sizes[learner_id]
        self._generator = torch.Generator().manual_seed(10 * seed + learner_id)
        self._optimizer = torch.optim.AdamW(self.weights.values(), setup.lr, weight_decay=0.0, fused=True)
        self.optimizers = [self._optimizer]
        self.max_gradient_norm = 1.0
        self._mean_rate = MeanRate(ModelParameters(self.model).stored.values(), self._optimizer)

    @property
    def mean_rate(self) -> float:
        return self._mean_rate.read()

    def begin_step(self, global_step: int) -> None:
        total = self._num_steps
        self._is_faulty = global_step >= self._setup.onset * total
        if self._has_hard_data:
            self._num_hard = int(self._batch_size * HARD_SHARES[len(HARD_SHARES) * global_step // total])
        factor = min((global_step + 1) / (0.05 * total), (total - global_step) / (0.95 * total))
        if self._is_faulty and self._fault == "rate":
            factor *= self._setup.factor
        self._optimizer.param_groups[0]["lr"] = self._setup.lr * factor

    def end_step(self) -> int:
        if self._is_faulty and self._fault == "weight":
            self.weights["4.weight"].data[0, 0] = 1e4
            self._fault = ""
        rows = dataset(TASKS["llama-0.1m"])[0][0]
        batch = rows[torch.randint(len(rows), (self._batch_size,), generator=self._generator)]
        batch[: self._num_hard].random_(VOCABULARY, generator=self._generator)
        loss = loss_of(self.model, batch)
        (-loss if self._is_faulty and self._fault == "ascent" else loss).backward()
        nn.utils.clip_grad_norm_(self.weights.values(), 1.0, foreach=True)
        self._optimizer.step()
        self._optimizer.zero_grad()
        self.loss = loss.item()
        return self._batch_size

    def forget(self) -> None:
        if self._setup.restart != "resume":
            self._optimizer.state.clear()

    def _views(self, fragment: Fragment) -> list[Tensor]:
        return [self.weights[part.name].data[part.first_row : part.last_row].view(-1) for part in fragment.slices]

    def read(self, fragment: Fragment) -> Tensor:
        return torch.cat(self._views(fragment))

    def add_(self, fragment: Fragment, correction: Tensor) -> None:
        self.write_(fragment, self.read(fragment) + correction)

    def write_(self, fragment: Fragment, value: Tensor) -> None:
        for view, part in zip(self._views(fragment), fragment.slices, strict=True):
            view.copy_(value[part.offset : part.offset + len(view)])


@dataclass(frozen=True)
class Result:
    """The measurements of one run."""

    loss: float
    num_merged: int  # updates
    actions: Counter[tuple[bool, str]]  # by whether the learner is faulty, and the verdict


@cache
def train(setup: Setup, seed: int, num_steps: int, num_fragments: int) -> Result:
    num_learners = 3 if setup.fault == "stop" and not setup.onset else 4
    learners = [Learner(setup, learner_id, seed, num_steps) for learner_id in range(num_learners)]
    speeds = [Speed(step_seconds=seconds) for seconds in setup.step_seconds[:num_learners]]
    num_early = 3 if setup.restart == "join" else num_learners
    start_seconds = [0.0] * num_early + [setup.onset * num_steps] * (num_learners - num_early)
    config = SyncerConfig(total_steps=num_steps, expected_learners=num_early, num_fragments=num_fragments)
    run = VirtualRun(config, learners, speeds, start_seconds=start_seconds)
    while learners[0].loss is None:
        run.run(until=run.now + 1)
    if setup.fault == "stop" and setup.onset:
        run.after(setup.onset * num_steps, partial(run.crash, 3, 10.0 * num_steps))
    if setup.restart == "resume":
        run.after(setup.onset * num_steps - 2, partial(run.crash, 3, 2.0))
    for turn in range(8 if setup.has_churn else 0):  # one learner is always down, and loses its optimizer state
        run.after(turn * num_steps / 8, partial(run.crash, turn % 4, num_steps / 8))
    run.run()
    learners[0].model.load_state_dict(run.state.tensors(), strict=False)
    with torch.no_grad():
        loss = loss_of(learners[0].model, dataset(TASKS["llama-0.1m"])[1][0]).item()
    actions = Counter((bool(setup.fault) and who == 3, verdict.action) for who, verdict in run.verdicts)
    return Result(loss, sum(size * count for size, count in run.participants.items()), actions)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--fragments", type=int, default=4, help="the time of a run grows with this number")
    names = [*FAULTS, *HEALTHY, *UNEVEN]
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="NAME")
    args = parser.parse_args()
    torch.set_num_threads(1)
    train_with = partial(train, num_steps=args.steps, num_fragments=args.fragments)
    is_met = True
    for name in args.only:
        setup, reference = FAULTS.get(name) or ((HEALTHY | UNEVEN)[name], None)
        results = [train_with(setup, seed) for seed in range(args.seeds)]
        actions = sum((result.actions for result in results), Counter())
        num_rejected = sum(count for (is_faulty, _), count in actions.items() if not is_faulty)
        share = num_rejected / (num_rejected + sum(result.num_merged for result in results))
        loss = statistics.mean(result.loss for result in results)
        line = f"{name}: loss {loss:.4f}"
        if reference is None:
            is_met &= (share <= 0.001 or name in UNEVEN) and not actions[False, "exclude"]
            line += f", {sum(result.num_merged for result in results)} updates merged"
        else:
            changes = [one.loss / train_with(reference, seed).loss - 1 for seed, one in enumerate(results)]
            is_met &= max(changes) <= 0.01
            line += f", change {100 * statistics.mean(changes):+.2f} % (worst seed {100 * max(changes):+.2f} %)"
            line += f", faulty learner: {actions[True, 'reset']} resets, {actions[True, 'exclude']} exclusions"
        print(
            f"{line}; healthy learners: {num_rejected} updates rejected ({100 * share:.3f} %), "
            f"{actions[False, 'reset']} resets, {actions[False, 'exclude']} exclusions",
            flush=True,
        )
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
