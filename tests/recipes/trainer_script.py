"""A Trainer script that knows nothing of hf-diloco."""

from __future__ import annotations

from transformers import PrinterCallback, Trainer, TrainingArguments, trainer_utils

from recipes.training import PEAK_RATE, Attempt, Model, TokenModel, collate, make_dataset


class OwnMeanTrainer(Trainer):
    """Ignores the number of labels in the step, although its model could use it."""

    loss_is_scaled_for_ga = False

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        return model(**inputs)["loss"]


def main(attempt: Attempt) -> None:
    recipe = attempt.recipe
    args = TrainingArguments(
        str(attempt.directory),
        per_device_train_batch_size=recipe.batch_size + 2 * recipe.finds_batch_size,
        auto_find_batch_size=recipe.finds_batch_size,
        gradient_accumulation_steps=recipe.accumulation,
        max_steps=recipe.max_steps or -1,
        num_train_epochs=recipe.num_epochs or 1,
        learning_rate=PEAK_RATE,
        lr_scheduler_type=recipe.schedule,
        warmup_steps=recipe.warmup_steps,
        max_grad_norm=0.0,
        logging_steps=5,
        save_strategy="steps" if recipe.save_steps else "no",
        save_steps=recipe.save_steps,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    model = Model(attempt) if recipe.loss == "mean" else TokenModel(attempt)
    kind = OwnMeanTrainer if recipe.loss == "own mean" else Trainer
    trainer = kind(model, args, collate, make_dataset(recipe), optimizers=(model.new_optimizer(), None))
    trainer.remove_callback(PrinterCallback)
    trainer.train(resume_from_checkpoint=trainer_utils.get_last_checkpoint(args.output_dir))
    attempt.logged_losses += [line["loss"] for line in trainer.state.log_history if "loss" in line]
    trainer.save_model(str(attempt.directory / "final"))
