"""Writes `best-models/` for a release: a stopped run with best models of two stages, and what its summary exports.

Run it in an empty directory, with `CHECKOUT/src`, `tests` and `tests/integrations` in PYTHONPATH.
"""

import contextlib
import hashlib
import json
import shlex
import tarfile
import time
from pathlib import Path
from unittest.mock import patch

from hf_diloco.cli.export import export
from trainers import Run, adapter
from transformers import TrainerCallback

from hf_diloco.learner.leader import Leader
from hf_diloco.syncer.status.scores import best_model_lines

SETTINGS = {"keep_checkpoints": 1, "rollback_window_seconds": 0}
ARGUMENTS = {
    "eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2, "save_total_limit": 1,
    "load_best_model_at_end": True, "metric_for_best_model": "accuracy",
}  # fmt: skip


def selecting(run, accuracies, last_step, max_steps):
    class Paced(TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            time.sleep(0.2)  # The merges keep up, as in a real run.
            if state.global_step == last_step:
                raise MemoryError

    trainer, values = run.trainer(0, Paced(), max_steps=max_steps, **ARGUMENTS), iter(accuracies)
    trainer.compute_metrics = lambda _: {"accuracy": next(values, 0.1)}
    return trainer


def main():
    first = Run(Path(), eval_every=4, **SETTINGS)
    with patch.object(Leader, "has_peers", True):  # Trainer then evaluates the global model.
        first.train(selecting(first, [0.1, 0.2, 0.5, 0.9], None, max_steps=10))
    second = Run(Path(), may_extend=True, **SETTINGS)
    trainer = selecting(second, [0.6], last_step=18, max_steps=40)
    trainer.eval_dataset = [trainer.eval_dataset[0]] * len(trainer.eval_dataset)
    second.thread.start()
    with contextlib.suppress(MemoryError):
        trainer.train()
    adapter(trainer).close()
    second.end()
    status, exports = second.directory.load_status(), {}
    for score, advice in zip(status.script_results.best, best_model_lines(status, Path("run"))[1::2], strict=True):
        _, _, source, target, _, step = shlex.split(advice.rpartition(": ")[2])
        export(Path(source), Path(target), checkpoint=int(step))
        exports[f"{score.value}"] = hashlib.sha256(Path(target, "model.safetensors").read_bytes()).hexdigest()
        print(score.value, advice)
    Path("best-models").mkdir()
    Path("best-models/exports.json").write_text(json.dumps(exports, indent=1) + "\n")
    with tarfile.open("best-models/run.tar.gz", "w:gz") as archive:
        archive.add("run", filter=lambda member: None if member.name.startswith(("run/model", "run/lock")) else member)


if __name__ == "__main__":
    main()
