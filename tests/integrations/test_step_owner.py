"""Tests that one module owns Trainer's step, so that no result depends on the order in which helpers are created."""

import ast
import re
from collections import Counter
from pathlib import Path

import pytest
from test_distributed_data import learner, table

from hf_diloco.integrations.shared.overrides import Override
from hf_diloco.integrations.trainer import adapter

pytestmark = pytest.mark.fast

# The best model and the logs are results, which do not steer the loop.
STEERING = re.compile(r"(.*\.)?(control(\.\w+)?|state\.(?!best_|log_history)\w+)")


def test_each_method_is_wrapped_at_most_once(run, monkeypatch):
    def record(self, target, name, wrapper):
        wrapped.append((target, name))
        install(self, target, name, wrapper)

    first = run(recipe_learners=1)
    first.train(learner(first, 0, table(16), max_steps=2))
    wrapped, install = [], Override.__init__
    monkeypatch.setattr(Override, "__init__", record)
    second = run(recipe_learners=1, may_extend=True)
    best = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 1, "save_steps": 1}
    trainer = learner(
        second, 1, table(16), max_steps=5, load_best_model_at_end=True, metric_for_best_model="runtime", **best
    )
    second.train(trainer)

    owners = trainer, trainer.callback_handler, trainer.accelerator
    counts = Counter(name for target, name in wrapped if target in owners)
    assert counts.keys() >= {"training_step", "get_batch_samples", "_save_checkpoint", "save_model", "call_event"}
    assert counts == dict.fromkeys(counts, 1)


def test_only_the_adapter_writes_trainers_counters_and_control():
    writers = set()
    for path in Path(adapter.__file__).parent.rglob("*.py"):
        attributes = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Attribute)]
        if any(isinstance(node.ctx, ast.Store) and STEERING.fullmatch(ast.unparse(node)) for node in attributes):
            writers.add(path.name)
    # A foreign loop has no Trainer, and therefore no adapter.
    assert writers == {"adapter.py", "foreign_loop.py"}
