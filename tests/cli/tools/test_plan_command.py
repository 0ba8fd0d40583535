"""Tests for the `hf-diloco plan` command."""

import json
import re
import shlex
from pathlib import Path

import pytest

from hf_diloco.core.settings import PRESETS
from hf_diloco.tools.simulate.forecast import MEASURED_EFFICIENCIES

pytestmark = pytest.mark.fast

LLAMA = {
    "architectures": ["LlamaForCausalLM"], "model_type": "llama", "vocab_size": 1000, "hidden_size": 64,
    "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4, "tie_word_embeddings": True,
}  # fmt: skip
WHOLE_BATCHES = "--per-device-train-batch-size", 1
CORES = "--syncer-cores", 16


def figure(out, pattern):
    return float(re.search(pattern.replace("#", r"([\d.,]+)"), out)[1].replace(",", ""))


@pytest.fixture(autouse=True)
def wide_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")


@pytest.fixture
def model(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(LLAMA))
    return tmp_path


def test_plan_does_not_need_model_weights(hf_diloco, model):
    code, out, error = hf_diloco("plan", model, "--learners", 3)
    assert (code, error) == (0, "")
    assert "146,240 trained parameters, 3 learners" in out
    assert "hf-diloco launch --num-learners 3 train.py" in out


@pytest.mark.parametrize(("words", "expected"), [(("--recipe-learners", 2), ["2", "2"]), (("--total-steps", 60), [])])
def test_plan_repeats_only_a_given_recipe(hf_diloco, words, expected):
    assert re.findall(r"--recipe-learners (\d+)", hf_diloco("plan", "1M", *words)[1]) == expected


@pytest.mark.parametrize(("num_ranks", "is_one_node"), [(8, True), (9, False)])
def test_plan_suggests_join_only_for_a_learner_on_one_node(hf_diloco, num_ranks, is_one_node):
    out = hf_diloco("plan", "1M", "--nproc-per-learner", num_ranks)[1]
    assert ("hf-diloco join" in out, "your own launcher" in out) == (is_one_node, not is_one_node)


def test_asks_for_48_bytes_of_disk_per_parameter(hf_diloco):
    assert "384 GB of disk" in hf_diloco("plan", "8B", "--syncer-shards", 1, "--job-steps", 20000, *CORES)[1]


def test_default_output_has_eight_rows_with_the_total_and_its_price(hf_diloco):
    out = hf_diloco("plan", "1B", "--learners", 4, "--job-steps", 2400, "--price-per-gb", 0.05, *CORES)[1]
    assert len(out.split("\n\n")[1].splitlines()) == 8
    total = figure(out, "total traffic +# GB")
    assert total == pytest.approx(4 * (figure(out, "# GB up") + figure(out, "# GB down")), rel=0.01)
    assert figure(out, "price of the traffic +#") == pytest.approx(0.05 * total, rel=0.01)
    assert "Pass the script's" not in out


def test_learners_divide_trainers_default_batch_unless_another_is_stated(hf_diloco):
    words = "plan", "1M", "--learners", 16, "--job-steps", 2400, "--details"
    out = hf_diloco(*words)[1]
    assert " 600, of 0.25 s each" in out
    assert "Pass the script's --gradient-accumulation-steps and --per-device-train-batch-size" in out
    assert "up to 4 times as much" in out
    assert "2,400, of 0.0625 s each" in hf_diloco(*words, "--per-device-train-batch-size", 32)[1]


@pytest.mark.parametrize(
    ("accumulation", "words", "num_steps"),
    [
        (1, ("--job-steps", 2400), 600),
        (2, ("--job-steps", 2400), 1200),
        (6, ("--job-steps", 2400), 2400),
        (4, ("--total-steps", 1200, "--recipe-learners", 2), 1200),
        (4, ("--total-steps", 300, "--recipe-learners", 8), 600),
        (4, ("--total-steps", 2400), 2400),
    ],
)
def test_learners_of_a_recipe_divide_the_accumulation(hf_diloco, accumulation, words, num_steps):
    fixed = "--learners", 4, "--sync-every", 12, "--wire-format", "bf16", "--details", *WHOLE_BATCHES
    out = hf_diloco("plan", "1M", *fixed, "--gradient-accumulation-steps", accumulation, *words)[1]
    assert f"{num_steps:,}, of {600 / num_steps:g} s each" in out
    assert figure(out, "# MB up") == pytest.approx(2 * num_steps / 12, rel=0.03)
    assert "Pass the script's" not in out


def test_muon_and_crashes_add_traffic_and_crashes_add_time(hf_diloco):
    words = "plan", "100M", "--step-seconds", 40, "--job-steps", 4000, *WHOLE_BATCHES
    plain, muon, spot = (hf_diloco(*words, *more)[1] for more in ((), ("--muon",), ("--spot",)))
    for out in (muon, spot):
        assert figure(out, "total traffic +# GB") > 2 * figure(plain, "total traffic +# GB")
    assert "merged every 4 steps" in spot
    assert figure(spot, "same tokens +# h") > figure(plain, "same tokens +# h")


@pytest.mark.parametrize(("num_learners", "num_merges", "row"), [(4, 100, 0), (4, 30, 1), (5, 100, 2), (16, 100, 2)])
def test_speedup_at_equal_loss_has_the_measured_range(hf_diloco, num_learners, num_merges, row):
    words = "--learners", num_learners, "--sync-every", 24, "--job-steps", 24 * num_merges * num_learners
    out = hf_diloco("plan", "1M", *words, *WHOLE_BATCHES)[1]
    measured = MEASURED_EFFICIENCIES[row]
    expected = num_learners * measured.lowest, num_learners * measured.highest
    assert (figure(out, "equal loss +# to"), figure(out, "to #, extrapolated")) == pytest.approx(expected, abs=0.1)


@pytest.mark.parametrize(
    "words",
    [
        ("--learners", 17),
        ("--sync-every", 500),
        ("--total-steps", 600, "--recipe-learners", 2),
        ("--learners", 4, "--sync-every", 100, "--job-steps", 4000),
        ("--learners", 16, "--sync-every", 24, "--job-steps", 10_000),
    ],
)
def test_no_speedup_is_promised_outside_the_measurements(hf_diloco, words):
    assert re.search("equal loss +(not measured|measured only)", hf_diloco("plan", "1M", *words, *WHOLE_BATCHES)[1])


def test_lora_is_suggested_if_all_weights_strain_the_hardware(hf_diloco, model):
    assert "consider LoRA" in hf_diloco("plan", "8B", "--step-seconds", 30, "--syncer-memory-gb", 32, *CORES)[1]
    assert "consider LoRA" in hf_diloco("plan", model, "--upload-mbps", 0.0001)[1]
    assert "consider LoRA" not in hf_diloco("plan", model, "--upload-mbps", 0.0001, "--lora-rank", 2)[1]
    assert "consider LoRA" not in hf_diloco("plan", model)[1]


def test_plan_counts_only_adapter_parameters(hf_diloco, model):
    code, out, _ = hf_diloco("plan", model / "config.json", "--lora-rank", 2)
    assert code == 0
    assert "4,352 trained parameters" in out


def test_plan_recommends_settings_for_low_bandwidth(hf_diloco):
    code, out, _ = hf_diloco("plan", "7B", "--learners", 4, "--line-mbit", 1000, "--spot", "--min-quorum", 2, *CORES)
    assert code == 0
    assert "7,000,000,000 trained parameters" in out
    assert "--expected-learners 4 --syncer-shards 4 --min-quorum 2\n" in out
    commands = [shlex.split(line)[1:] for line in out.splitlines() if line.startswith("  hf-diloco ")]
    assert [name for name, *_ in commands] == ["syncer", "join", "shard", "launch"]
    for name, *words in commands:
        usage = hf_diloco(name, "--help")[1] + (Path(__file__).parents[3] / "docs" / "settings.md").read_text()
        assert [word for word in words if word.startswith("--") and word not in usage] == []


def test_plan_accepts_different_rates_up_and_down(hf_diloco):
    site = "--learners", 4, "--step-seconds", 3, "--upload-mbps", 20, "--download-mbps", 100
    out = hf_diloco("plan", "1B", *site, "--syncer-bandwidth-mbps", 1000, *CORES, *WHOLE_BATCHES)[1]
    assert "every 47 steps in int2 up and int4 down" in out
    assert "--run-dir runs/a --expected-learners 4\n" in out


def test_plan_says_whether_a_second_machine_pays(hf_diloco):
    words = "plan", "1B", "--step-seconds", 3, "--upload-mbps", 20, "--download-mbps", 100, *CORES
    out = hf_diloco(*words, "--job-steps", 600, "--details")[1]
    for case in ("against 30 min on one machine", "if a learner hosts it", "if that learner also starts before"):
        assert 1.5 < 30 / figure(out, f"# min, {case}") < 2
    assert re.search("a copy for each of them +4 GB", out)
    assert re.search(r"writes per day +up to [\d,]+ GB", out)
    assert "--total-steps" not in out
    assert re.search("speedup at equal loss +no faster", hf_diloco(*words, "--total-steps", 20)[1])


@pytest.mark.parametrize(("num_learners", "total_steps", "warns"), [(2, 2000, False), (3, 60, True)])
def test_plan_warns_of_large_batch_and_few_merges(hf_diloco, num_learners, total_steps, warns):
    run = ["--num-learners", num_learners, "--total-steps", total_steps, "--sync-every", 24]
    out = hf_diloco("plan", "1B", *run, *CORES, *WHOLE_BATCHES)[1]
    assert ("The combined batch would be" in out, "would be merged only" in out) == (warns, warns)


def test_plan_warns_if_bandwidth_is_too_low_for_sync_interval(hf_diloco):
    code, out, _ = hf_diloco("plan", "7B", "--line-mbit", 1, "--sync-every", 24, *CORES)
    assert code == 0
    assert "times less frequent than requested" in out


SIXTEEN = "plan", "1B", "--learners", 16, "--gradient-accumulation-steps", 16, "--bandwidth-mbps", 10**5


def test_plan_rents_a_syncer_that_damps_and_says_what_a_smaller_one_costs(hf_diloco):
    out = hf_diloco(*SIXTEEN, "--step-seconds", 12, "--details")[1]
    assert "1 host with 16 cores" in out
    assert 10 < figure(out, "with damping +has time to merge a fragment every # steps") < 16
    assert "With 2 cores, the syncer has no time to damp" in out
    assert "With 8 to 16 cores, the syncer whitens whole matrices" in out


def test_given_cores_are_kept_and_plan_says_that_they_cannot_damp(hf_diloco):
    out = hf_diloco(*SIXTEEN, "--step-seconds", 12, "--syncer-cores", 2, "--syncer-shards", 1, "--sync-every", 24)[1]
    assert "1 host with 2 cores" in out
    assert "With 2 cores, the syncer has no time to damp" in out


@pytest.mark.parametrize(
    ("words", "hosts"),
    [
        (("--step-seconds", 4), "2 hosts, each with 16 cores"),
        (("--step-seconds", 4, "--syncer-shards", 1), "1 host with 16 cores"),
        (("--step-seconds", 100), "1 host with 2 cores"),
        (("--step-seconds", 12, "--muon"), "1 host with 4 cores"),
        (("--step-seconds", 12, "--damping", "off"), "1 host with 4 cores"),
    ],
)
def test_syncer_is_only_as_large_as_damping_needs(hf_diloco, words, hosts):
    assert hosts in hf_diloco(*SIXTEEN, *words)[1]


def test_plan_warns_about_slow_cpu(hf_diloco):
    site = "--learners", 8, "--step-seconds", 0.1, "--bandwidth-mbps", 10**6, "--syncer-cores", 1
    out = hf_diloco("plan", "7B", *site, "--syncer-shards", 1, "--sync-every", 24, "--details")[1]
    assert "busy with 1 core, estimated" in out
    assert "The syncer's CPU will make merges" in out
    assert "Encoding on the learners will make merges" in out


def test_plan_shows_initial_merge_schedule_for_short_runs(hf_diloco):
    run = "--total-steps", 60, "--recipe-learners", 2, "--details"
    assert "first 60 steps" in hf_diloco("plan", "1M", *run)[1]
    assert "pass --job-steps: 12,000 divided" in hf_diloco("plan", "1M", "--total-tokens", 12_000)[1]
    assert "first 60 steps" not in hf_diloco("plan", "1M", *run, "--sync-every", 24)[1]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [({}, "every 40 steps in int2"), ({"sync_every": 77, "wire_format": "int8"}, "every 77 steps in int8")],
)
def test_recommended_command_includes_the_preset(hf_diloco, monkeypatch, changes, expected):
    preset = PRESETS["low-bandwidth"] | changes
    monkeypatch.setitem(PRESETS, "low-bandwidth", preset)
    out = hf_diloco("plan", "1M", "--preset", "low-bandwidth", "--bandwidth-mbps", 50)[1]
    assert expected in out
    assert "launch --num-learners 2 --preset low-bandwidth train.py" in out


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
        (("7B", "--price-per-gb", "nan"), "finite"),
        (("7B", "--price-per-gb", -1), "at least 0"),
        (("7B", "--gradient-accumulation-steps", 0), "--gradient-accumulation-steps"),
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
    near, far = (hf_diloco(*words, "--details", "--round-trip-ms", milliseconds)[1] for milliseconds in (0, 100))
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
