"""Tests for the prediction of later training stages from a script's source."""

import pytest

from hf_diloco import DiLoCoCallback
from hf_diloco.integrations.shared.setup.lookahead import joins_later, trains_later

pytestmark = pytest.mark.fast

SCRIPTS = {
    "now()\nDiLoCoCallback()": (True, False),
    "now()\nfrom hf_diloco import DiLoCo as Run": (True, False),
    "import hf_diloco\nnow()\nhf_diloco.DiLoCo()": (True, False),
    "DiLoCoCallback\nnow()\nprint('DiLoCoCallback')": (False, False),
    "DiLoCo = dict\nnow()\nDiLoCo()": (False, False),
    "if True:\n    now()\nelse:\n    DiLoCoCallback()": (False, False),
    "def unused():\n    DiLoCoCallback()\nnow()": (False, False),
    "def second():\n    DiLoCoCallback()\ndef first():\n    now()\nfirst()\nsecond()": (True, False),
    "def main():\n    if True:\n        now()\n        return\n    DiLoCoCallback()\nmain()": (False, False),
    "for stage in (0, 1):\n    stage and DiLoCoCallback()\n    now()": (True, False),
    "now()\nTrainer().train()": (False, True),
    "now()\nstudent = SFTTrainer()\nstudent.train()": (False, True),
    "class Job:\n    def run(self):\n        self.trainer.train()\nnow()\nJob().run()": (False, True),
    "for epoch in (0, 1):\n    now()\n    model.train()\nTrainer().predict()": (False, False),
    "now()\ntrainer.model.train()": (False, False),
}


@pytest.mark.parametrize("source", SCRIPTS)
def test_later_stage_is_predicted(tmp_path, source):
    class Stop(Exception):
        pass

    def now():
        raise Stop(joins_later(), trains_later())

    (path := tmp_path / "train.py").write_text(source)
    with pytest.raises(Stop) as raised:
        exec(compile(source, path, "exec"), {"__name__": "__main__", "now": now, "DiLoCoCallback": DiLoCoCallback})
    assert raised.value.args == SCRIPTS[source]


@pytest.mark.parametrize(("package", "is_read"), [("diffusers", False), ("my_project", True)])
def test_library_in_a_source_tree_is_not_read(tmp_path, package, is_read):
    def run(name, source, **names):
        (tmp_path / name).write_text(source)
        exec(compile(source, tmp_path / name, "exec"), names)
        return names

    build = run("library.py", "def build():\n    trainer.train()", __name__=package)["build"]
    assert (
        run("train.py", "found = now()\nbuild", __name__="__main__", now=trains_later, build=build)["found"] is is_read
    )
