"""Tests for extracting the cause of a failure from a log."""

import pytest

from hf_diloco.processes.output import LogFollower, LogTail

pytestmark = pytest.mark.fast

BAR = "\r  0%|          | 0/60 [00:00<?, ?it/s]"


def traceback(error, frame='"train.py", line 1, in main', prefix="", depth=1):
    lines = ["Traceback (most recent call last):", *[f"  File {frame}"] * depth, error]
    return "".join(f"{prefix}{line}\n" for line in lines)


LAUNCHER = traceback("ChildFailedError:", '"accelerate/commands/launch.py", line 9, in multi_gpu_launcher')
SUMMARY = "=====\ntrain.py FAILED\n-----\n" + "[1]:\n  exitcode  : 1\n" * 30 + "=====\n"
LOST_PEER = traceback("RuntimeError: Connection closed by peer", prefix="[rank0]: ")


@pytest.mark.parametrize(
    ("text", "last_line"),
    [
        (BAR + traceback("ValueError: x") + BAR, "ValueError: x"),
        (traceback("ValueError: x", depth=200), "ValueError: x"),
        (traceback("ValueError: x", prefix="[rank1]: ") + LOST_PEER + LAUNCHER, "ValueError: x"),
        ("usage: train.py\nerror: no --lr\n" + LAUNCHER, "error: no --lr"),
        (traceback("KeyError: handled") + "step\n" * 50 + "fatal\n", "fatal"),
        (LOST_PEER + LAUNCHER, "RuntimeError: Connection closed by peer"),
        ("step\n" + LAUNCHER + "  traceback : Signal 9 (SIGKILL) received\n", "step"),
        (traceback("SyncerUnreachableError: x"), "SyncerUnreachableError: x"),
        ("", "(no output)"),
        ("error: no --lr\n" + SUMMARY, "error: no --lr"),
    ],
    ids=["bar", "deep", "ranks", "usage", "handled", "lost peer", "killed rank", "outage", "empty", "torchrun"],
)
def test_log_tail_ends_with_the_error(tmp_path, text, last_line):
    earlier = traceback("OSError: of an earlier start")
    (tmp_path / "log").write_text(earlier + text)
    tail = LogTail.read(tmp_path / "log", len(earlier))
    assert tail.lines[-1] == last_line
    assert len(tail.lines) < 42
    assert tail.error == last_line


def test_log_follower_reads_new_output_once(tmp_path):
    log = tmp_path / "log"
    log.write_text("old")
    follower = LogFollower(log)
    log.write_text("oldnew")
    assert (follower.read(), follower.read()) == (b"new", b"")
