"""Tests that the names which a user has chosen stay text in the model card."""

import html

import pytest
from markdown_it import MarkdownIt

from hf_diloco.core.model_notes import ModelNotes
from hf_diloco.storage.status_file import KeptModel, ScriptResults, ScriptScore, Status
from hf_diloco.syncer.export.model_card import add_selection, model_card

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    "name", ["![x](picture.png)", "<img src=x> &amp;", "*a* __b__ `c` ~~d~~ \\", "https://host/a", "a\n\n# b"]
)
def test_name_is_rendered_as_it_was_written(name, tmp_path):
    card = tmp_path / "model" / "README.md"
    card.parent.mkdir()
    card.write_text(model_card(name, ModelNotes(base_model=name), {"data": name}))
    score = ScriptScore(
        learner_id=0, global_step=1, model="global", loss=None, metric=name.replace("\n\n", " "), value=0.5
    )
    kept = {score.stage: KeptModel(checkpoint_step=1, is_exact=True, steps_ahead=0)}
    add_selection(card.parent, Status(script_results=ScriptResults(best=[score]), kept_models=kept), 1, None)
    page = MarkdownIt("commonmark").enable("strikethrough").render(card.read_text().split("\n---\n", 1)[1])
    text = html.escape(" ".join(name.split()), quote=False)
    for start in ("<h1>", "<li>data: ", "<li>base model: ", "<li>best evaluation: "):
        assert start + text in page


def test_ordinary_names_need_no_escapes():
    assert "- base model: my_org/Llama-3.1_8B\n" in model_card(
        "Model", ModelNotes(base_model="my_org/Llama-3.1_8B"), {}
    )
