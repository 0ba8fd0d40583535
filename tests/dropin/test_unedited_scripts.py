"""The subset of `make test-extra SUITE=scripts` that `make test-all` runs."""

import pytest
from unedited import assert_same_outputs, check_survives_a_kill, launched, load_adapter, tokenize

pytestmark = [pytest.mark.distributed, pytest.mark.long, pytest.mark.alone]


def test_trl_sft_fine_tunes_smollm2(tmp_path, hub_environment):
    with launched("trl_sft", tmp_path, hub_environment, "shell"):
        pass
    assert_same_outputs("trl_sft", tmp_path)
    path = str(tmp_path / "run" / "model")
    model, ids = load_adapter(path), tokenize(path).input_ids
    with model.disable_adapter():
        before = model(input_ids=ids, labels=ids).loss.item()
    after = model(input_ids=ids, labels=ids).loss.item()
    print(f"loss {before:.3f} -> {after:.3f}")
    assert after < before - 0.1


@pytest.mark.extended
def test_sentence_transformers_recovers_from_killed_learner(tmp_path, hub_environment):
    check_survives_a_kill("embeddings", tmp_path, hub_environment, "cloud")
