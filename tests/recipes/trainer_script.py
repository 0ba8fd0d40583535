"""A Trainer script that takes only `recipe_step` from hf-diloco."""

import itertools
from typing import Any

from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments, trainer_utils

from hf_diloco import recipe_step
from recipes import best_model, trl_trainers
from recipes.scenario import Recipe
from recipes.training import Attempt, Model, Stage, TokenModel, collate, make_dataset


class OwnMeanTrainer(Trainer):
    """Ignores the number of labels in the step, although its model could use it."""

    loss_is_scaled_for_ga = False

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        return model(**inputs)["loss"]


class Curriculum(TrainerCallback):
    """Follows the run in both ways that the manual advises. Unless it resumes, it sets itself up at step 0."""

    def __init__(self, attempt: Attempt, *, resumes: bool) -> None:
        self._attempt = attempt
        self._is_set_up = resumes

    def on_step_begin(self, args, state, control, **kwargs):
        self._is_set_up |= state.global_step == 0
        assert self._is_set_up

    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        step = state.global_step
        # Reading the run's step would explain the changes of a rate that is set by hand.
        run_step = recipe_step(step) if self._attempt.recipe.rate_source == "scheduler" else step
        self._attempt.stage = Stage(step, step / state.max_steps, run_step)


class Decay(TrainerCallback):
    """Lowers the rate linearly, by its own count of steps or by the run's."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe = recipe
        self._counts = itertools.count()

    def on_step_begin(self, args, state, control, optimizer, **kwargs):
        count = next(self._counts)
        step = recipe_step(count) if self._recipe.rate_source == "recipe_step" else count
        optimizer.param_groups[0]["lr"] = args.learning_rate * (1 - step / (args.max_steps + 1))


def _plain_trainer(attempt: Attempt, arguments: dict[str, Any]) -> Trainer:
    recipe = attempt.recipe
    model = Model(attempt) if recipe.loss == "mean" else TokenModel(attempt)
    kind = OwnMeanTrainer if recipe.loss == "own mean" else Trainer
    args = TrainingArguments(**arguments)
    held_out = [{"input_ids": [0]}] if recipe.best_after else None
    return kind(model, args, collate, make_dataset(recipe), held_out, optimizers=(model.new_optimizer(), None))


def main(attempt: Attempt) -> None:
    recipe = attempt.recipe
    arguments = {
        "output_dir": str(attempt.directory),
        "per_device_train_batch_size": recipe.batch_size + 2 * recipe.finds_batch_size,
        "auto_find_batch_size": recipe.finds_batch_size,
        "gradient_accumulation_steps": recipe.accumulation,
        "max_steps": recipe.max_steps or -1,
        "num_train_epochs": recipe.num_epochs or 1,
        "learning_rate": recipe.peak_rate,
        "lr_scheduler_type": recipe.schedule,
        "warmup_steps": recipe.warmup_steps,
        "max_grad_norm": 0.0,
        "logging_steps": 5,
        "save_strategy": "steps" if recipe.save_steps else "no",
        "save_steps": recipe.save_steps,
        "use_cpu": True,
        "report_to": [],
        "disable_tqdm": True,
    }
    if recipe.best_after:
        arguments |= best_model.ARGUMENTS
    build = {"sft": trl_trainers.sft, "dpo": trl_trainers.dpo}.get(recipe.loss, _plain_trainer)
    trainer = build(attempt, arguments)
    checkpoint = trainer_utils.get_last_checkpoint(trainer.args.output_dir)
    if recipe.best_after:
        best_model.evaluate_marks(trainer, attempt)
        checkpoint = checkpoint if recipe.save_steps else None  # some scripts save only in order to select
    trainer.add_callback(Curriculum(attempt, resumes=checkpoint is not None))
    if recipe.rate_source != "scheduler":
        trainer.add_callback(Decay(recipe))
    trainer.remove_callback(PrinterCallback)
    trainer.train(resume_from_checkpoint=checkpoint)
    attempt.logged_losses += [line["loss"] for line in trainer.state.log_history if "loss" in line]
    trainer.save_model(str(attempt.directory / "final"))
