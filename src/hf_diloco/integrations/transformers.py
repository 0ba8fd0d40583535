"""A callback that trains a ``transformers.Trainer`` with Decoupled DiLoCo."""

import logging
import weakref
from collections.abc import Callable
from typing import Any

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import ConfigError, UnsupportedError
from hf_diloco.integrations.shared.distribution import wants_distribution
from hf_diloco.integrations.shared.membership import check_token
from hf_diloco.integrations.shared.setup.arguments import plugin_of
from hf_diloco.integrations.shared.setup.learner_id import become_learner
from hf_diloco.integrations.shared.setup.rank_store import is_first_rank
from hf_diloco.integrations.shared.setup.variables import check_variables
from hf_diloco.integrations.trainer.adapter import TrainerAdapter, put_first
from hf_diloco.integrations.trainer.foreign_loop import ForeignLoop
from hf_diloco.integrations.trainer.saving.checkpoints import load_all
from hf_diloco.integrations.trainer.stack import resumed_from, trainer_above
from hf_diloco.libraries import private_names
from hf_diloco.links.base import LearnerLink
from hf_diloco.links.prestart import prestart_link

logger = logging.getLogger(__name__)


class DiLoCoCallback(TrainerCallback):
    """A ``TrainerCallback`` that runs a Trainer as one learner of a Decoupled DiLoCo run.

    Pass the whole dataset to every learner. The syncer splits it among them, so ``num_train_epochs`` is the number of
    passes by all learners together. The run controls the learning rate schedule and when training stops.
    Other schedules can follow it through :func:`recipe_step`. When ``train()`` returns, the model has the final
    global parameters. Evaluation during training uses the local parameters, unless ``load_best_model_at_end`` is set.
    In that case, the global model is evaluated and its best version is loaded at the end. The callback adds
    ``diloco/*`` metrics to the training logs and ``eval_of_global_model`` to the evaluation logs.

    ``args.output_dir`` is changed to ``{output_dir}/learner-{id}``, and ``-learner-{id}`` is appended to
    ``args.run_name``. The original run name is used as the default Weights & Biases group. Files saved after training
    are also copied to the original ``output_dir``. With ``push_to_hub``, only the final or best model is uploaded.

    On SIGTERM, or when its ``accelerate launch`` exits, the learner sends its unmerged steps, saves a checkpoint and
    raises ``SystemExit(0)``. A second SIGTERM at least 3 seconds later terminates the process immediately.

    A learner needs the syncer's address and the auth token. Unless it is given an id, it asks the syncer for one when
    the Trainer is created. If no address is set, the callback does nothing.

    Example:
        ```python
        trainer = Trainer(model=model, args=args, train_dataset=dataset, callbacks=[DiLoCoCallback()])
        trainer.train()
        ```

    Args:
        plugin: The syncer's address and this learner's id. Defaults to the ``HF_DILOCO_*`` environment variables.
        distribute_data: Whether the syncer distributes the training data. If False, each learner reads all of its own
            dataset and counts its own epochs. Defaults to ``HF_DILOCO_DISTRIBUTE_DATA``, or True.
        link: A factory for the connection to the syncer, for tests.
        **settings: Arguments of ``DiLoCoPlugin``, such as ``syncer`` and ``token_file``, in place of ``plugin``.

    Raises:
        TypeError: An argument is unknown or has the wrong type.
        ConfigError: The auth token is missing or unreadable, or a setting is invalid.
    """

    def __init__(
        self,
        plugin: DiLoCoPlugin | None = None,
        *,
        distribute_data: bool | None = None,
        link: Callable[[], LearnerLink] | None = None,
        **settings: Any,
    ) -> None:
        self._plugin = plugin_of(plugin, **settings)
        if self._plugin.num_epochs or self._plugin.total_steps:
            raise ConfigError(
                "num_epochs and total_steps of DiLoCoPlugin describe an Accelerate loop. For a Trainer, set "
                "num_train_epochs or max_steps in TrainingArguments, or pass --epochs."
            )
        self._make_link = link
        self._distributes = wants_distribution(distribute_data)
        self._adapters: weakref.WeakKeyDictionary[Trainer, TrainerAdapter] = weakref.WeakKeyDictionary()
        self._foreign = ForeignLoop(self._plugin, distributes=self._distributes)
        if not self._plugin.syncer:
            logger.info("hf-diloco is off: no syncer address is set (HF_DILOCO_SYNCER). Training continues without it.")
        elif link is None:
            check_token(self._plugin)
            if self._plugin.transport != "direct" and is_first_rank():
                prestart_link()

    def attach(self, trainer: Trainer) -> None:
        """Add this callback to an existing Trainer.

        Args:
            trainer: The Trainer, before ``train()`` is called.

        Raises:
            TypeError: ``trainer`` is not a Trainer.
            ConfigError: The Trainer already has another ``DiLoCoCallback``.
            UnsupportedError: The Trainer would use ``nn.DataParallel``.
        """
        if not hasattr(trainer, "callback_handler"):
            raise TypeError(
                f"DiLoCoCallback.attach() takes a Trainer, not {type(trainer).__name__}. For an Accelerate loop, call "
                "DiLoCoPlugin().attach(accelerator)."
            )
        put_first(trainer, self)
        self._adapt(trainer, trainer.args)

    def on_init_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Validate the arguments, and give this learner its own output directory and run name."""
        self._adapt(trainer_above(), args)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Join the run, and block until it starts."""
        check_variables(self._plugin)
        if not self._plugin.syncer:
            return
        if state.is_hyper_param_search:
            raise UnsupportedError(
                "hyperparameter_search() trains several models, but a run trains one. Launch one run per trial."
            )
        become_learner(self._plugin)
        with private_names():
            if adapter := self._adapter(state) or self._adapt_late(args):
                _check_alone(adapter.trainer)
                adapter.begin(kwargs, self._make_link)
            else:
                self._foreign.begin(args, state, kwargs, self._make_link)

    def on_pre_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Clip the gradients as for the combined batch of all learners."""
        if adapter := self._adapter(state):
            adapter.before_optimizer_step(kwargs["model"])

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Send local updates to the syncer and apply any global updates that have arrived."""
        if adapter := self._adapter(state):
            adapter.after_step()
        else:
            was_skipped = getattr(kwargs.get("optimizer"), "step_was_skipped", False)
            self._foreign.after_step(state, control, was_skipped=was_skipped)

    def on_substep_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Abandon a long step if the learner is being preempted."""
        if adapter := self._adapter(state):
            adapter.after_micro_batch()

    def on_prediction_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Abort evaluation if the learner is being preempted."""
        if adapter := self._adapter(state):
            adapter.after_prediction()

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Add the run's metrics to the logs."""
        logs = {} if kwargs.get("logs") is None else kwargs["logs"]
        (self._adapter(state) or self._foreign).extend_logs(logs)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Disconnect from the syncer, and exit if the learner is being preempted."""
        if adapter := self._adapter(state):
            adapter.end()
        else:
            self._foreign.end(control)

    def _adapter(self, state: TrainerState) -> TrainerAdapter | None:
        """Return the adapter of the Trainer that sent an event. Several Trainers can share one callback."""
        return next((adapter for trainer, adapter in self._adapters.items() if trainer.state is state), None)

    def _adapt(self, trainer: Trainer | None, args: TrainingArguments) -> None:
        if not self._plugin.syncer:
            return
        if args.n_gpu > 1:
            raise UnsupportedError(
                f"Trainer would spread this learner over {args.n_gpu} GPUs with nn.DataParallel, which is not "
                f"supported. Use all of them with `accelerate launch --multi_gpu --num_processes {args.n_gpu}`, or one "
                "with CUDA_VISIBLE_DEVICES=0."
            )
        become_learner(self._plugin)
        if trainer is not None and trainer not in self._adapters:
            _check_alone(trainer)
            self._adapters[trainer] = TrainerAdapter(trainer, self, self._plugin, distributes=self._distributes)

    def _adapt_late(self, args: TrainingArguments) -> TrainerAdapter | None:
        """Set up a Trainer that received this callback through ``add_callback``, which skips ``on_init_end``."""
        trainer = trainer_above()
        if trainer is None:
            return None
        epochs = self._plugin.epochs
        if epochs is not None and (args.max_steps > 0 or args.num_train_epochs != epochs):
            raise ConfigError(
                f"--epochs {epochs:g} cannot be applied, because the Trainer built its schedule before it called "
                "DiLoCoCallback. Replace trainer.add_callback(callback) with callback.attach(trainer)."
            )
        self._adapt(trainer, args)
        if checkpoint := resumed_from():
            load_all(trainer, checkpoint)
        return self._adapters[trainer]


def _check_alone(trainer: Trainer) -> None:
    ours = [one for one in trainer.callback_handler.callbacks if isinstance(one, DiLoCoCallback) and one._plugin.syncer]
    if len(ours) > 1:
        raise ConfigError(
            f"This Trainer has {len(ours)} DiLoCoCallbacks, but can only be one learner. Pass a single one: "
            "callbacks=[DiLoCoCallback()]."
        )
