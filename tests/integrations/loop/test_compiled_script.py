"""Tests that the compiler does not follow a script's compiled functions into the learner."""

import contextlib
import functools
from pathlib import Path

import pytest
import torch
from test_attached_loop import accelerator, assert_holds_global  # noqa: F401
from torch._dynamo.symbolic_convert import InstructionTranslatorBase
from torch.utils.data import DataLoader

import hf_diloco
from hf_diloco import DiLoCo, DiLoCoPlugin

pytestmark = pytest.mark.fast

SOURCE = Path(hf_diloco.__file__).parent
NUM_STEPS = 12
# These pass the script's own work on, or look at its tensors.
MAY_BE_TRACED = ("integrations/", "data/tokens.py", "libraries.py")


@pytest.fixture
def traced(monkeypatch):
    """Collect the package's files of which the compiler traces a function."""
    files, original = set(), InstructionTranslatorBase.run

    def run(translator):
        if (path := Path(translator.f_code.co_filename)).is_relative_to(SOURCE):
            files.add(path.relative_to(SOURCE).as_posix())
        original(translator)

    monkeypatch.setattr(InstructionTranslatorBase, "run", run)
    yield files
    torch.compiler.reset()


# The compiler also causes these warnings without a learner.
@pytest.mark.filterwarnings("ignore:The .grad attribute", "ignore:`torch.jit.script_method`", "ignore:.*lru_cache")
@pytest.mark.parametrize("way", ["attached step", "attached loop body", "explicit loop body"])
def test_only_the_script_is_compiled(run, accelerator, traced, way):  # noqa: F811
    run, graphs = run(), []
    is_explicit = way.startswith("explicit")
    own = accelerator(None if is_explicit else run, length={"total_steps": NUM_STEPS})
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.Adam(model.parameters(), lr=torch.tensor(0.01))
    model, optimizer, loader = own.prepare(model, optimizer, DataLoader(torch.randn(2 * NUM_STEPS, 4), 2))
    diloco = None
    if is_explicit:
        run.thread.start()
        settings = {"plugin": DiLoCoPlugin(syncer="attached:1", learner_id=0), "link": lambda: run.hub.connect(0)}
        diloco = DiLoCo(own, model, optimizer, dataloader=loader, total_steps=NUM_STEPS, **settings)

    def backend(graph, _):
        graphs.append(graph)
        return graph.forward

    compiled = functools.partial(torch.compile, backend=backend)
    step = compiled(lambda: optimizer.step()) if way == "attached step" else lambda: optimizer.step()

    def body(batches):
        batch = next(batches)
        with own.accumulate(model):
            loss = model(batch).square().mean()
            own.backward(loss)
            own.clip_grad_norm_(model.parameters(), 1.0)
            step()
            optimizer.zero_grad()
        if diloco:
            diloco.step(loss)
        own.log({"eval_loss": 1.0, **(diloco.metrics() if diloco else {})})

    body = compiled(body) if way.endswith("body") else body
    with diloco or contextlib.nullcontext():
        batches = iter(loader)
        for _ in range(NUM_STEPS):
            body(batches)

    assert_holds_global(run, model)
    assert traced
    assert [name for name in traced if not name.startswith(MAY_BE_TRACED)] == []
    updates = [graph for graph in graphs if any("lerp" in str(node.target) for node in graph.graph.nodes)]
    assert len(updates) == 1  # The optimizer's own step is still compiled, once.
