"""The usual shapes of an Accelerate loop. Only `explicit` joins the run by itself."""

import io
import math
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from accelerate import Accelerator
from fault_simulation.scheduler import scheduler as clock
from torch.utils.data import DataLoader
from transformers import get_scheduler

from hf_diloco import DiLoCo, recipe_step
from recipes.scenario import PEAK_RATE
from recipes.training import Attempt, Model, batches_by_budget, collate, make_dataset

_MAX_STREAM_PASSES = 3


class _Script:
    """What all loops do before, in and after their steps."""

    def __init__(self, attempt: Attempt) -> None:
        torch.default_generator.manual_seed(0)
        self.recipe = recipe = attempt.recipe
        self.attempt = attempt
        self.directory = attempt.directory
        accumulation = 1 if recipe.shape == "by hand" else recipe.accumulation
        self.accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulation)
        model = Model(attempt)
        optimizer = model.new_optimizer()
        is_table = recipe.data == "table"
        if recipe.token_budget:
            loader = DataLoader(make_dataset(recipe), batch_sampler=batches_by_budget(recipe), collate_fn=collate)
        else:
            loader = DataLoader(make_dataset(recipe), recipe.batch_size, shuffle=is_table, collate_fn=collate)
        self.steps_per_epoch = math.ceil(len(loader) / recipe.accumulation) if is_table else None
        self.max_steps = recipe.max_steps or recipe.num_epochs * self.steps_per_epoch
        self.num_epochs = math.ceil(self.max_steps / self.steps_per_epoch) if is_table else _MAX_STREAM_PASSES
        self.model, self.optimizer, self.loader = self.accelerator.prepare(model, optimizer, loader)
        self.scheduler = None
        if recipe.schedule != "none" and recipe.rate_source == "scheduler":
            scheduler = get_scheduler(recipe.schedule, optimizer, recipe.warmup_steps, self.max_steps)
            self.scheduler = self.accelerator.prepare(scheduler)
        self.step = 0
        self.epoch = 0.0  # with the share of the current one

    def resume(self) -> None:
        if steps := [int(path.name.removeprefix("step_")) for path in self.directory.glob("step_*")]:
            self.step = max(steps)
            self.attempt.has_resumed = True
            self.accelerator.load_state(str(self.directory / f"step_{self.step}"))

    def remaining_epochs(self) -> list[Iterable[Any]]:
        """Return a dataloader for each epoch, without the batches that precede the loaded checkpoint."""
        first_epoch, num_steps = divmod(self.step, self.steps_per_epoch) if self.steps_per_epoch else (0, 0)
        loaders = [self.loader] * (self.num_epochs - first_epoch)
        if loaders and num_steps:
            loaders[0] = self.accelerator.skip_first_batches(self.loader, num_steps * self.recipe.accumulation)
        return loaders

    def train_batch(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        with self.accelerator.accumulate(self.model):
            loss = self.model(**batch)["loss"]
            self.accelerator.backward(loss)
            self.update()
        return loss

    def rate_at(self, step: int) -> float:
        warmup_steps = self.recipe.warmup_steps
        if step < warmup_steps:
            return PEAK_RATE * step / warmup_steps
        share = min((step - warmup_steps) / (self.max_steps - warmup_steps), 1)
        return PEAK_RATE * (1 - share if self.recipe.schedule == "linear" else (1 + math.cos(math.pi * share)) / 2)

    def update(self) -> None:
        if self.recipe.rate_source != "scheduler":
            step = recipe_step(self.step) if self.recipe.rate_source == "recipe_step" else self.step
            if self.recipe.rate_source == "epoch":
                step = self.epoch * self.steps_per_epoch
            self.optimizer.param_groups[0]["lr"] = self.rate_at(step)
        self.optimizer.step()
        if self.scheduler is not None:
            self.scheduler.step()
        self.optimizer.zero_grad()

    def count_step(self) -> None:
        if not self.accelerator.sync_gradients:
            return
        self.step += 1
        self.attempt.counts.append((clock.now, self.step))
        if self.recipe.save_steps and self.step % self.recipe.save_steps == 0:
            self.save_checkpoint()
        if self.recipe.saves_in_loop and self.step == self.max_steps:
            self.accelerator.save_model(self.model, self.directory / "final")

    def save_checkpoint(self) -> str:
        return str(self.accelerator.save_state(str(self.directory / f"step_{self.step}")))

    def end(self) -> None:
        if not self.recipe.saves_in_loop:
            self.accelerator.save_model(self.model, self.directory / "final")
        self.accelerator.end_training()


class _SelfSavingScript(_Script):
    """Keeps its checkpoint in a file of its own, which the accelerator knows nothing of."""

    def __init__(self, attempt: Attempt) -> None:
        super().__init__(attempt)
        self.num_epochs_done = 0
        self._path = self.directory / "latest.pt"
        self._objects = {name: getattr(self, name) for name in self.recipe.saved_objects}

    def resume(self) -> None:
        if self._path.exists():
            saved = torch.load(io.BytesIO(self._path.read_bytes()))
            self.step, self.num_epochs_done = saved["step"], saved["num_epochs_done"]
            for name, one in self._objects.items():
                one.load_state_dict(saved[name])

    def save_checkpoint(self) -> str:
        states = {name: one.state_dict() for name, one in self._objects.items()}
        with self._path.open("wb") as file:
            torch.save({"step": self.step, "num_epochs_done": self.num_epochs_done, **states}, file)
        self.attempt.num_saves += 1
        return str(self._path)


def _prefetched(loader: Iterable[Any], num_ahead: int) -> Iterator[Any]:
    queue: deque[Any] = deque()
    for batch in loader:
        queue.append(batch)
        if len(queue) > num_ahead:
            yield queue.popleft()
    yield from queue


def by_epochs(attempt: Attempt) -> None:
    script = _Script(attempt)
    script.resume()
    for epoch, loader in enumerate(script.remaining_epochs()):
        for index, batch in enumerate(loader):
            script.epoch = epoch + index / len(loader)
            script.train_batch(batch)
            script.count_step()
    script.end()


def accumulating_by_hand(attempt: Attempt) -> None:
    script = _Script(attempt)
    script.resume()
    accumulation = script.recipe.accumulation
    for loader in script.remaining_epochs():
        for number, batch in enumerate(loader, 1):
            script.accelerator.backward(script.model(**batch)["loss"] / accumulation)
            if number % accumulation == 0 or number == len(loader):
                script.update()
                script.count_step()
            if script.step == script.recipe.max_steps:
                break
    script.end()


def with_break(attempt: Attempt) -> None:
    """Count both epochs and steps, as the `no_trainer` examples of Transformers do."""
    script = _Script(attempt)
    script.resume()
    for loader in script.remaining_epochs():
        for batch in _prefetched(loader, script.recipe.num_prefetched):
            script.train_batch(batch)
            script.count_step()
            if script.step >= script.max_steps:
                break
        if script.step >= script.max_steps:
            break
    script.end()


def with_while(attempt: Attempt) -> None:
    _train_while_steps_are_left(_Script(attempt))


def _train_while_steps_are_left(script: _Script) -> None:
    script.resume()
    while script.step < script.max_steps:
        for batch in script.loader:
            script.train_batch(batch)
            script.count_step()
            if script.step >= script.max_steps:
                break
    script.end()


def with_own_checkpoint_by_epochs(attempt: Attempt) -> None:
    script = _SelfSavingScript(attempt)
    script.resume()
    for _ in range(script.num_epochs_done, script.num_epochs):
        for batch in script.loader:
            script.train_batch(batch)
        script.num_epochs_done += 1
        script.save_checkpoint()
    script.end()


def with_own_checkpoint_by_steps(attempt: Attempt) -> None:
    _train_while_steps_are_left(_SelfSavingScript(attempt))


def explicit(attempt: Attempt) -> None:
    script = _Script(attempt)
    diloco = DiLoCo(
        script.accelerator,
        script.model,
        script.optimizer,
        script.scheduler,
        dataloader=script.loader,
        total_steps=script.recipe.max_steps,
        num_epochs=script.recipe.num_epochs,
        save_checkpoint=script.save_checkpoint if script.recipe.save_steps else None,
    )
    script.resume()
    with diloco:
        for batch in (batch for _ in range(script.num_epochs) for batch in script.loader):
            continues = diloco.step(script.train_batch(batch))
            script.count_step()
            if not continues or script.step == script.recipe.max_steps:
                break
    script.end()
