"""Tests for the live status table and the plain-text status output."""

import io
import math

import pytest
from rich.console import Console

from hf_diloco.errors import DiLoCoError
from hf_diloco.processes.child import meaning
from hf_diloco.syncer.monitoring.display import Display, render
from hf_diloco.syncer.monitoring.formatting import plain_lines

pytestmark = pytest.mark.fast

STATUS = {
    "state": "training", "outer_step": 1200, "total_steps": 3000, "ends_in_seconds": 312.4, "merges": 7,
    "last_participants": [0, 2], "bytes_received": 1_500_000, "bytes_received_per_second": 12_300.5,
    "bytes_sent": 2_000_000_000,
    "learners": [
        {"learner_id": 0, "state": "training", "global_step": 1200, "loss": 2.5, "tokens_per_second": 1234.5,
         "computing": 0.9961, "tokens_trained": 2000, "tokens_merged": 1500},
        {"learner_id": 2, "state": "absent", "note": "its process ended", "tokens_lost": 4096},
    ],
}  # fmt: skip


def rendered(status, width=60):
    file = io.StringIO()
    Console(file=file, width=width).print(render(status))
    return file.getvalue()


def test_plain_output_shows_run_and_learner_status():
    assert plain_lines(STATUS) == [
        "training · step 1,200 of 3,000 · 0:05:12 left · 7 merges, the last from learners 0, 2",
        "  network: 1.5 MB received (12.3 kB/s), 2.0 GB sent (0 bytes/s)",
        "  evaluation: none yet, from the script or from --eval-every",
        "  learner 0: training, step 1,200, loss 2.5000, 1,234 tokens/s, 1,500 tokens merged, 500 pending",
        "  learner 2: disconnected, 0 tokens merged, its process ended, lost tokens 4,096",
        "  tokens: 1,500 merged, 4,096 lost",
    ]


def test_table_fits_60_columns():
    lines = rendered(STATUS).splitlines()
    assert lines[0].startswith("training ━")
    assert lines[0].endswith(" step 1,200 of 3,000 · 0:05:12 left")
    assert [line.split() for line in lines if line.startswith("0 ")] == [
        ["0", "training", "1,200", "1,234", "75%", "2.5000"]
    ]
    assert "99.6%" in rendered(STATUS, 80)
    assert "learner 2: its process ended, lost tokens 4,096" in lines


@pytest.mark.parametrize(("loss", "shown"), [(1.276e38, "1.28e+38"), (-2e9, "-2.00e+09"), (99999.5, "99999.5000")])
def test_huge_loss_uses_scientific_notation(loss, shown):
    learner = {**STATUS["learners"][0], "loss": loss}
    assert f"loss {shown}," in plain_lines({**STATUS, "learners": [learner]})[-1]


def test_effective_sync_interval_is_shown_when_merges_lag():
    assert "learners 0, 2 · every 31 steps instead of 24" in rendered(
        {**STATUS, "sync_every": 24, "effective_sync_every": 31.2}, 80
    )
    for effective in (24.4, 3.0):
        assert "instead" not in rendered({**STATUS, "sync_every": 24, "effective_sync_every": effective})


def test_status_shows_ready_learners_and_timeout_before_start():
    waiting = {"state": "waiting", "learners_needed": 3, "learners_here": 1, "starts_in_seconds": 250.4}
    assert "after it has loaded its model" in rendered(waiting)
    text = "for learners (1 of 3 ready, starting anyway in 250 s)"
    assert plain_lines(waiting)[0].startswith(f"waiting {text} · step")
    assert f"waiting {text}" in rendered(waiting, 80).splitlines()
    assert plain_lines({**waiting, "starts_in_seconds": None})[0].startswith("waiting for learners (1 of 3 ready) ·")


@pytest.mark.parametrize(("num_needed", "gate"), [(1, "to finish joining"), (3, "(0 of 3 ready, 2 more connected)")])
def test_start_gate_accounts_for_the_learners_below_it(num_needed, gate):
    waiting = {"state": "waiting", "learners_needed": num_needed, "learners_here": 0}
    headline = plain_lines({**waiting, "learners": [{"state": "joining"}] * 2})[0]
    assert headline.startswith(f"waiting for learners {gate} ·")


def test_run_with_a_recipe_shows_one_step_count():
    status = {**STATUS, "recipe_step": 12, "recipe_total_steps": 24}
    for text in ("\n".join(plain_lines(status)), rendered(status, 100)):
        assert "step 12 of 24" in text
        assert text.count("step") == 1


@pytest.mark.parametrize("path", [f"/{'long/' * 80}", f"'the `{'long name ' * 14}run`'"], ids=["long", "backticks"])
def test_command_is_not_broken_across_lines(path):
    command = f"`hf-diloco evict {path} 1`"
    assert f"    {command}" in plain_lines({**STATUS, "wait_notes": [f"To go on, run {command}"]})


def test_table_keeps_a_command_on_one_line():
    command = "`hf-diloco evict runs/a 1`"
    assert command in rendered({**STATUS, "wait_notes": [f"{'Wait. ' * 14}Or run {command}"]}, 100)


def test_missing_quorum_is_shown():
    waiting = {**STATUS, "last_participants": [], "learners_needed": 2, "learners_here": 1}
    assert "· waiting for 2 learners (min_quorum), 1 ready" in plain_lines(waiting)[0]


def test_truncated_table_prioritizes_learners_with_warnings():
    many = [{"learner_id": number, "state": "training"} for number in range(300)]
    many[250]["note"] = "no step for 41 s"
    text = rendered({**STATUS, "learners": many, "last_participants": list(range(299))})
    assert "from 299 learners" in text
    assert "250: no step for 41 s" in text
    assert "and 286 more" in text
    assert len(text.splitlines()) < 24


@pytest.mark.parametrize(
    "status",
    [
        {"state": None, "learners": None, "last_participants": None},
        {"state": "\x1b[31mred", "learners": [None, 3, {"learner_id": "[bold]x", "state": "[/]", "loss": "nan"}]},
        {"outer_step": "x", "merges": [], "bytes_sent": {}, "last_participants": [None, "[red]"], "learners": {}},
        dict.fromkeys(STATUS, float("nan")),
        {"learners": [dict.fromkeys(("learner_id", "note", *STATUS["learners"][0]), "\x1b[31m[/]")]},
    ],
)
def test_status_with_wrong_field_types_is_rejected(status):
    with pytest.raises(DiLoCoError, match=r"cannot be read: Expected .* at `\$\."):
        plain_lines(status)


def test_display_handles_escape_codes_markup_and_infinity():
    text = "\x1b[31m[/]"
    status = {
        **STATUS,
        "state": text,
        "ends_in_seconds": math.inf,
        "learners": [{"state": text, "note": text, "loss": math.nan}],
    }
    assert "\x1b" not in "".join(plain_lines(status))
    assert "\x1b" not in rendered(status)


def test_plain_output_prints_only_changes():
    file = io.StringIO()
    with Display(Console(file=file, width=40)) as display:
        display.update({})
        display.update(STATUS, now=True)
        display.update(STATUS, now=True)
        display.update({**STATUS, "merges": 8})  # too soon
        display.update({**STATUS, "merges": 9}, now=True)
    assert file.getvalue().count("training · step") == 2
    assert "9 merges" in file.getvalue()


def test_terminal_shows_table(tmp_path):
    file = io.StringIO()
    with Display(Console(file=file, width=120, force_terminal=True), tmp_path) as display:
        display.update(STATUS)
        display.message("hello [bold]")
    assert "computing" in file.getvalue()
    assert "To add a learner: hf-diloco status " in file.getvalue()
    assert "hello [bold]" in file.getvalue()


def test_exit_codes_have_readable_descriptions():
    assert [meaning(code) for code in (0, 1, 137, 255)] == [
        "exit code 0", "exit code 1", "killed by SIGKILL", "exit code 255",
    ]  # fmt: skip


def test_restarts_are_shown():
    learners = [{**STATUS["learners"][0], "restarts": 3}]
    run, *_, learner = plain_lines({**STATUS, "syncer_restarts": 1, "learners": learners})
    assert run.endswith("· syncer restarts 1")
    assert learner.endswith("pending, restarts 3")


def test_display_does_not_crash_on_full_disk():
    full = open("/dev/full", "w")  # noqa: SIM115
    display = Display(Console(file=full))
    for _ in range(1000):
        display.message("x" * 100)
    with pytest.raises(OSError, match="No space left"):
        full.close()


def test_next_evaluation_is_shown():
    lines = plain_lines({**STATUS, "evaluations": [], "eval_every": 20, "outer_step": 213})
    assert "  global model: next evaluation at step 220" in lines


@pytest.mark.parametrize(
    ("run_state", "finished", "shown"),
    [
        ("finishing", True, "finished"),
        ("finished", False, "left"),
        ("finished", None, "finished"),
        ("training", None, "left"),
    ],
)
def test_exited_learner_is_shown_as_finished(run_state, finished, shown):
    status = {"state": run_state, "learners": [{"state": "left", "finished": finished}]}
    assert plain_lines(status)[-1].startswith(f"  learner 0: {shown},")


def test_data_coverage_is_shown_during_and_after_run():
    dataset = {"dataset": "a", "learner_ids": [0, 2], "num_examples": 100, "num_trained": 70, "num_unread": 30}
    status, file = {**STATUS, "coverage": [dataset]}, io.StringIO()
    Display(Console(file=file)).end({**status, "state": "finished"})
    for text, ending in ((rendered(status, 80), " or unmerged;"), (file.getvalue(), ";")):
        assert f"data: 70 examples trained (0.70 epochs), 0 repeated, 30 unread{ending}" in text
    assert "data:" not in rendered(STATUS)


def test_eviction_and_mirror_are_shown():
    learner = {"state": "absent", "evicted": True, "resets": 2}
    mirror = {"mirror_step": 1000, "mirror_age_seconds": 600.0, "mirror_error": "access denied"}
    assert plain_lines({**STATUS, **mirror, "learners": [learner]})[-2:] == [
        "  mirror: step 1,000, 10 min old, the last upload failed: access denied",
        "  learner 0: evicted, 0 tokens merged, resets 2",
    ]


def test_rows_show_host_rate_link_and_merged_share_in_80_columns():
    learner = STATUS["learners"][0] | {"host": "gpu-7.example.org", "learning_rate": 3e-4, "tokens_merged": 60}
    learner |= {"wire_format": "int4", "sync_every": 48, "needed_bytes_per_second": 5, "download_bytes_per_second": 2}
    *_, row, remark = rendered({**STATUS, "learners": [learner]}, 80).splitlines()
    assert row.split() == ["0", "gpu-7", "training", "1,200", "1,234", "3%", "int4/48", "3.0e-04", "2.5000"]
    assert remark == "learner 0: its link is too slow to help: it must be 2.5 times as fast"

    learner |= {"host": "training-pool-worker-17, pid 7", "state": "absent", "global_step": 120_000}
    row = rendered({**STATUS, "learners": [learner]}, 80).splitlines()[-1]
    assert row.split() == ["0", "…l-worker-17", "disconnected", "120,000", "-", "3%", "3.0e-04", "2.5000"]


def test_rows_that_a_narrower_terminal_has_wrapped_are_erased(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    file = io.StringIO()
    console = Console(file=file, width=100, height=40, force_terminal=True)
    with Display(console) as display:
        display.update(STATUS)
        num_written = len(file.getvalue())
        console.width = 40
        display.update(STATUS)
        num_rows = sum(math.ceil(len(line) / 40) or 1 for line in rendered(STATUS, 100).splitlines())
        assert file.getvalue()[num_written:].count("\x1b[1A") == num_rows - 1


@pytest.mark.parametrize(
    ("reasons", "cause"),
    [
        ({"stale": 800, "evicted": 100}, "updates kept missing their merges"),
        ({"stale": 100, "evicted": 800}, "learners were evicted"),
        ({"fault": 800, "evicted": 100}, "faulty learners were reset"),
    ],
)
def test_losses_of_an_evicted_learner_are_blamed_on_their_cause(reasons, cause):
    evicted = {"learner_id": 1, "evicted": True, "tokens_trained": 900, "tokens_lost": 900}
    evicted["tokens_lost_by_reason"] = reasons
    text = " ".join(rendered({**STATUS, "sync_every": 24, "learners": [STATUS["learners"][0], evicted]}).split())
    assert f"mostly because {cause}" in text
    assert "Learner 1 lost the most." in text
