"""Tests for checkpoint scheduling and for handling write failures."""

from __future__ import annotations

import pytest

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage import saver as saver_module
from hf_diloco.storage.tape import read_tape

pytestmark = pytest.mark.fast


def test_final_checkpoint_reuses_frozen_weights_from_previous_checkpoint(make_run):
    """With ``keep_checkpoints=1``, the previous checkpoint has just replaced the initial one."""
    one = make_run(keep_checkpoints=1, frozen_values=17 << 20)
    one.save(0)
    one.saver.begin(one.facts(50))
    assert one.saver.write_now(one.facts(100), one.tape).name == "step-00000100"
    assert one.on_disk() == ["step-00000100"]


@pytest.mark.parametrize("stopped", [False, True])
def test_final_checkpoint_waits_for_disk_space(make_run, monkeypatch, stopped):
    one, tries = make_run(), []

    def save_run(*arguments, **options):
        tries.append(1)
        if len(tries) < 3 or stopped:
            if stopped and len(tries) == 2:
                one.stopping.set()
            raise DiLoCoError("no space left.")
        return real(*arguments, **options)

    real = saver_module.save_run
    monkeypatch.setattr(saver_module, "save_run", save_run)
    monkeypatch.setattr(saver_module, "_FINAL_RETRY_SECONDS", 0.001)
    if stopped:
        with pytest.raises(DiLoCoError, match="no space left"):
            one.saver.write_now(one.facts(100), one.tape)
        assert len(tries) == 2
    else:
        assert one.saver.write_now(one.facts(100), one.tape).name == "step-00000100"
        assert one.on_disk() == ["step-00000100"]
    warnings = [line["text"] for line in read_tape(one.directory.tape) if line["kind"] == "warning"]
    assert len(warnings) == 1, "it is said once"
    assert warnings[0].startswith("no space left. Retrying")
