"""A multi-rank learner for in-process runs. Each rank is a thread with its own model."""

import datetime
import threading
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from in_process_world import World, make_model, parameters
from support.children import DEADLINE_SECONDS
from torch import nn

from hf_diloco import DiLoCoPlugin
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.ranks.agreement import SeveralRanks

MakeOptimizer = Callable[[Any], torch.optim.Optimizer]


def sgd(params: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(params, lr=0.05)


class RankedLearner:
    """A learner that simulates DDP: each rank trains on different data, and gradients are averaged across ranks.

    Args:
        world: The in-process run to join.
        learner_id: The id of the learner.
        steps: The total number of steps in the run.
        at: Callbacks to call during training, keyed by ``(rank, step)``.
        until: Used to end training early. All ranks stop at the same step.
        is_early_stop: Whether the learner then leaves a run that continues.
    """

    def __init__(
        self,
        world: World,
        learner_id: int,
        *,
        steps: int = 60,
        num_ranks: int = 2,
        pace_seconds: float = 0.003,
        make_optimizer: MakeOptimizer = sgd,
        make: Callable[[], nn.Module] = make_model,
        at: dict[tuple[int, int], Callable[[RankedLearner], None]] | None = None,
        until: threading.Event | None = None,
        is_early_stop: bool = False,
    ) -> None:
        self.learner_id = learner_id
        self._world = world
        self._steps = steps
        self._num_ranks = num_ranks
        self._pace_seconds = pace_seconds
        self._at = at or {}
        self._until = until
        self._is_early_stop = is_early_stop
        self.models = [make() for _ in range(num_ranks)]
        self.optimizers = [make_optimizer(model.parameters()) for model in self.models]
        self.stop_requested = [threading.Event() for _ in range(num_ranks)]
        self.learners: list[Leader | Follower | None] = [None] * num_ranks
        self.seen: list[list[tuple[int, torch.Tensor]]] = [[] for _ in range(num_ranks)]  # after each step
        self.ended: list[str] = [""] * num_ranks
        self._store = dist.HashStore()
        world.models[learner_id] = self.models[0]

    def start(self) -> RankedLearner:
        for rank in range(self._num_ranks):
            self._world.start(self._run, rank)
        return self

    def _group(self, name: str, rank: int) -> Any:
        store = dist.PrefixStore(name, self._store)
        return dist.ProcessGroupGloo(store, rank, self._num_ranks, datetime.timedelta(seconds=DEADLINE_SECONDS))

    def _make(self, rank: int) -> Leader | Follower:
        ranks = SeveralRanks(self._group("control", rank), self._group("bulk", rank))
        content = ModelParameters(self.models[rank])
        plugin = DiLoCoPlugin(syncer="in-process:1", learner_id=self.learner_id)
        if rank:
            return Follower(content, plugin, ranks=ranks, optimizer=self.optimizers[rank])
        return Leader(
            content,
            plugin,
            total_steps=self._steps,
            steps_from_epochs=True,
            num_shards=4,
            optimizer=self.optimizers[rank],
            link=self._world.hub.connect(self.learner_id, incarnation=str(id(self))),
            ranks=ranks,
        )

    def _run(self, rank: int) -> None:
        learner = self.learners[rank] = self._make(rank)
        gradients = self._group("gradients", rank)
        try:
            if not learner.join(interrupted=self.stop_requested[rank].is_set):
                learner.leave("told to stop")
                self.ended[rank] = "at the gate"
                return
            self._train(rank, learner, gradients)
        except Exception as error:
            self.ended[rank] = f"{type(error).__name__}: {error}"
        finally:
            learner.close()

    def _train(self, rank: int, learner: Leader | Follower, gradients: Any) -> None:
        model, optimizer = self.models[rank], self.optimizers[rank]
        generator = torch.Generator().manual_seed(100 * self.learner_id + rank)
        for step in range(1, 10 * self._steps):
            inputs = torch.randn(4, 4, generator=generator)
            nn.functional.mse_loss(model(inputs), inputs[:, :2] * 2).backward()
            grads = [parameter.grad for parameter in model.parameters() if parameter.requires_grad]
            bucket = nn.utils.parameters_to_vector(grads)
            gradients.allreduce([bucket]).wait()
            nn.utils.vector_to_parameters(bucket / self._num_ranks, grads)
            optimizer.step()
            optimizer.zero_grad()
            if (rank, step) in self._at:
                self._at[rank, step](self)
            threading.Event().wait(self._pace_seconds)
            continues = learner.step(tokens=4)
            self.seen[rank].append((learner.global_step, parameters(model).clone()))
            if learner.interrupted:
                learner.leave("told to stop", drain_seconds=DEADLINE_SECONDS, permanently=False)
                self.ended[rank] = "left"
                return
            if not continues or self._ends_early(gradients):
                break
        self.ended[rank] = "finished" if learner.finish(is_early_stop=self._is_early_stop) else "gave up"

    def _ends_early(self, group: Any) -> bool:
        if self._until is None:
            return False
        votes = torch.tensor([int(self._until.is_set())])
        group.allreduce([votes]).wait()
        return bool(votes)

    def check_ranks_agree(self) -> None:
        """Check that all ranks had the same global step and parameters after each step, and the same outcome."""
        assert len(set(self.ended)) == 1, self.ended
        assert self.seen[0]
        for others in self.seen[1:]:
            assert len(others) == len(self.seen[0])
            for (step, values), (other_step, other_values) in zip(self.seen[0], others, strict=True):
                assert step == other_step
                assert torch.allclose(values, other_values, rtol=0, atol=0, equal_nan=True), f"at step {step}"
        assert all(torch.equal(parameters(model), parameters(self.models[0])) for model in self.models)
