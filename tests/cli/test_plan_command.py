"""Tests for the `hf-diloco plan` command."""

import json
import re
import shlex
from pathlib import Path

import pytest

from hf_diloco.core.settings import PRESETS

pytestmark = pytest.mark.fast

LLAMA = {
    "architectures": ["LlamaForCausalLM"], "model_type": "llama", "vocab_size": 1000, "hidden_size": 64,
    "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4, "tie_word_embeddings": True,
}  # fmt: skip
CORES = "--syncer-cores", 16  # without it, the result for a large model depends on this machine


@pytest.fixture
def model(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(LLAMA))
    return tmp_path


def test_plan_does_not_need_model_weights(hf_diloco, model):
    code, out, error = hf_diloco("plan", model, "--learners", 3)
    assert (code, error) == (0, "")
    assert "146,240 trained parameters, 3 learners" in out
    assert "hf-diloco launch --num-learners 3 --recipe-learners 1 train.py" in out


@pytest.mark.parametrize(("words", "expected"), [(("--recipe-learners", 2), ["2", "2"]), (("--total-steps", 60), [])])
def test_plan_suggests_no_recipe_that_would_change_the_given_length(hf_diloco, words, expected):
    assert re.findall(r"--recipe-learners (\d+)", hf_diloco("plan", "1M", *words)[1]) == expected


@pytest.mark.parametrize(("num_ranks", "is_one_node"), [(8, True), (9, False)])
def test_plan_suggests_join_only_for_a_learner_on_one_node(hf_diloco, num_ranks, is_one_node):
    out = hf_diloco("plan", "1M", "--nproc-per-learner", num_ranks)[1]
    assert ("hf-diloco join" in out, "your own launcher" in out) == (is_one_node, not is_one_node)


def test_plan_counts_only_adapter_parameters(hf_diloco, model):
    code, out, _ = hf_diloco("plan", model / "config.json", "--lora-rank", 2)
    assert code == 0
    assert "4,352 trained parameters" in out


def test_plan_recommends_settings_for_low_bandwidth(hf_diloco):
    code, out, _ = hf_diloco("plan", "7B", "--learners", 4, "--line-mbit", 1000, "--spot", "--min-quorum", 2, *CORES)
    assert code == 0
    assert "7,000,000,000 trained parameters" in out
    assert "--expected-learners 4 --recipe-learners 1 --syncer-shards 4 --min-quorum 2\n" in out
    commands = [shlex.split(line)[1:] for line in out.splitlines() if line.startswith("  hf-diloco ")]
    assert [name for name, *_ in commands] == ["syncer", "join", "shard", "launch"]
    for name, *words in commands:
        usage = hf_diloco(name, "--help")[1] + (Path(__file__).parents[2] / "docs" / "settings.md").read_text()
        assert [word for word in words if word.startswith("--") and word not in usage] == []


def test_plan_accepts_different_rates_up_and_down(hf_diloco):
    site = "--learners", 4, "--step-seconds", 3, "--upload-mbps", 20, "--download-mbps", 100
    out = hf_diloco("plan", "1B", *site, "--syncer-bandwidth-mbps", 1000, *CORES)[1]
    assert "every 47 steps in int2 up and int4 down" in out
    assert "--run-dir runs/a --expected-learners 4 --recipe-learners 1\n" in out


def test_plan_says_whether_a_second_machine_pays(hf_diloco):
    words = "plan", "1B", "--step-seconds", 3, "--upload-mbps", 20, "--download-mbps", 100, *CORES
    out = hf_diloco(*words, "--job-steps", 600)[1]
    assert re.search("time on one machine +30 min", out)
    for row in ("time of this run", "syncer beside a learner", "if the others join late"):
        assert 1.5 < float(re.search(rf"{row} .* ([\d.]+) times as fast", out)[1]) < 2
    assert re.search("each lagging learner +4 GB", out)
    assert re.search(r"writes per day +up to [\d,]+ GB", out)
    assert "--total-steps" not in out
    assert re.search("time of this run .* no faster", hf_diloco(*words, "--total-steps", 20)[1])


@pytest.mark.parametrize(("num_learners", "total_steps", "warns"), [(4, 2000, False), (5, 100, True)])
def test_plan_warns_of_large_batch_and_few_merges(hf_diloco, num_learners, total_steps, warns):
    run = ["--recipe-learners", 1, "--num-learners", num_learners, "--total-steps", total_steps, "--sync-every", 24]
    out = hf_diloco("plan", "1B", *run, *CORES)[1]
    assert ("The combined batch would be" in out, "would be merged only" in out) == (warns, warns)


def test_plan_warns_if_bandwidth_is_too_low_for_sync_interval(hf_diloco):
    code, out, _ = hf_diloco("plan", "7B", "--line-mbit", 1, "--sync-every", 24, *CORES)
    assert code == 0
    assert "times less frequent than requested" in out


def test_plan_warns_about_slow_cpu(hf_diloco):
    site = "--learners", 8, "--step-seconds", 0.1, "--bandwidth-mbps", 10**6, "--syncer-cores", 1
    out = hf_diloco("plan", "7B", *site, "--syncer-shards", 1, "--sync-every", 24)[1]
    assert "busy with 1 core, estimated" in out
    assert "The syncer's CPU will make merges" in out
    assert "Encoding on the learners will make merges" in out


def test_cpu_is_measured_by_default(hf_diloco):
    out = hf_diloco("plan", "200M", "--wire-format", "int4")[1]
    assert "measured here" in out
    assert float(re.search(r"1 needed, ([\d.]+) possible", out)[1]) > 0


def test_plan_shows_initial_merge_schedule_for_short_runs(hf_diloco):
    assert "first 60 steps" in hf_diloco("plan", "1M", "--total-steps", 60)[1]
    assert "plan with --total-steps: 12,000 divided" in hf_diloco("plan", "1M", "--total-tokens", 12_000)[1]
    assert "first 60 steps" not in hf_diloco("plan", "1M", "--total-steps", 60, "--sync-every", 24)[1]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [({}, "every 40 steps in int2"), ({"sync_every": 77, "wire_format": "int8"}, "every 77 steps in int8")],
)
def test_recommended_command_includes_the_preset(hf_diloco, monkeypatch, changes, expected):
    preset = PRESETS["low-bandwidth"] | changes
    monkeypatch.setitem(PRESETS, "low-bandwidth", preset)
    out = hf_diloco("plan", "1M", "--preset", "low-bandwidth", "--bandwidth-mbps", 50)[1]
    assert expected in out
    assert "launch --num-learners 2 --recipe-learners 1 --preset low-bandwidth train.py" in out


@pytest.mark.parametrize(
    "config", [{"model_type": "llama", "hidden_size": 1000}, {**LLAMA, "vocab_size": -1}, {"model_type": "own"}, [1]]
)
def test_unusable_config_is_a_usage_error(hf_diloco, model, config):
    (model / "config.json").write_text(json.dumps(config))
    code, _, error = hf_diloco("plan", model)
    assert code == 2
    assert "config.json" in error


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("no/such/place",), "config.json"),
        (("./no-such-place",), "./no-such-place does not exist"),
        (("7B", "--lora-rank", 8), "config.json"),
        (("7B", "--step-seconds", "nan"), "finite"),
        (("7B", "--syncer-memory-gb", 1, *CORES), "Even with 29 syncer shards"),
        (("7B", "--wire-format", "int3"), "int4"),
    ],
)
def test_invalid_arguments_are_usage_errors(hf_diloco, monkeypatch, words, said):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    code, _, error = hf_diloco("plan", *words)
    assert code == 2
    assert said in error


def test_latency_limits_connection_throughput(hf_diloco):
    words = ("plan", "1B", "--bandwidth-mbps", 10_000, "--syncer-shards", 1, "--sync-every", 24, *CORES)
    near, far = (hf_diloco(*words, "--round-trip-ms", milliseconds)[1] for milliseconds in (0, 100))
    assert "At this round trip" not in near
    assert "100 ms round trip" in far
    assert "a connection carries at most 1,760 Mbit/s" in far
    first_merge = [float(re.search(r"first merge +after at least ([\d.]+) s", out)[1]) for out in (near, far)]
    assert first_merge[1] - first_merge[0] > 4 * 8 / 1.76 - 4 * 8 / 10  # the upload of 4 GB


def test_latency_limits_the_merge_rate(hf_diloco, model):
    _, out, _ = hf_diloco("plan", model, "--step-seconds", 0.001, "--sync-every", 24, "--round-trip-ms", 300, *CORES)
    assert "The round trip will make merges" in out


@pytest.mark.parametrize("value", ["-1", "nan", "inf"])
def test_invalid_round_trip_time_is_rejected(hf_diloco, value):
    code, _, error = hf_diloco("plan", "1M", "--round-trip-ms", value)
    assert code == 2
    assert "--round-trip-ms must be between 0 and 10,000" in error
