"""Identifies the metric and the data of a Trainer's evaluations. The syncer decides whether they begin a new stage."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import datasets
from torch.utils.data import IterableDataset
from transformers import Trainer, TrainingArguments

from hf_diloco.data.sources.fingerprint import digest_of, table_fingerprint
from hf_diloco.data.sources.probe import probe_stream
from hf_diloco.protocol.messages import Score, ScriptEvaluated
from hf_diloco.storage.migrations.learner_checkpoints import is_comparable


class EvaluationStage(NamedTuple):
    """The conditions of an evaluation. If its data is unknown, any extension of the run may have changed that."""

    metric: str
    greater_is_better: bool
    eval_data: str
    run_length: str

    @classmethod
    def of(cls, trainer: Trainer, run_key: str) -> EvaluationStage:
        """Describe a Trainer's evaluations. This reads a few examples of its evaluation sets."""
        args = trainer.args
        run_length = run_key.rpartition("/")[2]
        return cls(metric_name(args), bool(args.greater_is_better), _fingerprint(trainer.eval_dataset), run_length)

    @property
    def name(self) -> str:
        """The value of ``Score.stage``."""
        return f"{digest_of(self.metric, self.greater_is_better, self.eval_data or self.run_length):x}"

    def described_in(self, report: ScriptEvaluated) -> ScriptEvaluated:
        """Add what the syncer needs to decide whether this learner begins a stage of the run, or joins one."""
        metric = f"{'max' if self.greater_is_better else 'min'} {self.metric or 'loss'}"
        return replace(report, metric=metric, knows_data=bool(self.eval_data))

    def includes(self, score: Score, position: Mapping[str, Any]) -> bool:
        """Return whether the score of a checkpoint belongs to this stage."""
        if score.stage:
            return score.stage == self.name
        return is_comparable(score, position, self.metric, self.greater_is_better, self.eval_data, self.run_length)


def metric_name(args: TrainingArguments) -> str:
    """Return the metric by which Trainer selects its best model, or an empty string if it selects none."""
    return (args.metric_for_best_model or "").removeprefix("eval_")


def _fingerprint(eval_dataset: Any) -> str:
    """Identify one or several evaluation sets, or return an empty string if they cannot be sampled."""
    fingerprints = []
    try:
        for dataset in eval_dataset.values() if isinstance(eval_dataset, dict) else [eval_dataset]:
            if isinstance(dataset, datasets.IterableDataset):
                fingerprints.append(probe_stream(dataset, is_reproducible=True).fingerprints.current)
            elif isinstance(dataset, IterableDataset):  # Reading it may use it up.
                return ""
            else:
                fingerprints.append(table_fingerprint(dataset))
    except Exception:  # A Trainer with its own evaluation may take any object.
        return ""
    return " ".join(sorted(fingerprints))
