"""Tests for kernel selection, thread counts and the thread pool."""

import functools
import threading

import pytest

from hf_diloco import cgroups
from hf_diloco.algorithm import kernels
from hf_diloco.algorithm.kernels import MIN_FUSED_VALUES, arithmetic_for, compiler, num_threads, recorded_arithmetic
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.errors import ConfigError, UnsupportedError

pytestmark = pytest.mark.fast

FUSED = "fused-1" if compiler.has_avx2() else "fused-1-fp32"


@pytest.mark.parametrize(
    ("mode", "size", "name"),
    [
        ("", MIN_FUSED_VALUES - 1, "tensor"),
        ("", MIN_FUSED_VALUES, FUSED),
        ("always", 1, FUSED),
        ("never", MIN_FUSED_VALUES, "tensor"),
    ],
)
def test_kernel_selection_depends_on_mode_and_size(monkeypatch, mode, size, name):
    monkeypatch.setenv("HF_DILOCO_KERNELS", mode)
    assert arithmetic_for("syncer", size).name == name


def test_recorded_names_are_resolved_in_any_mode(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_KERNELS", "never")
    found = [recorded_arithmetic(name).name for name in ("tensor", "fused-1", "fused-1-fp32")]
    assert found == ["tensor", FUSED, "fused-1-fp32"]
    with pytest.raises(UnsupportedError, match="unknown arithmetic 'fused-99'"):
        recorded_arithmetic("fused-99")


def test_fallback_warns_once(monkeypatch, caplog):
    def fail():
        raise OSError("no executable memory")

    monkeypatch.setattr(compiler, "check_usable", fail)
    monkeypatch.setattr(kernels, "_load_error", functools.cache(kernels._load_error.__wrapped__))
    assert [arithmetic_for(role, MIN_FUSED_VALUES).name for role in ("syncer", "learner")] == ["tensor", "tensor"]
    assert caplog.text.count("no executable memory") == 1
    with pytest.raises(UnsupportedError, match="Reinstall llvmlite"):
        recorded_arithmetic("fused-1")


def test_kernels_compile_without_deprecated_llvmlite_features(monkeypatch):
    modules = []
    load = compiler._load
    monkeypatch.delattr(compiler.llvm, "initialize", raising=False)
    monkeypatch.setattr(compiler, "_engine", functools.cache(compiler._engine.__wrapped__))
    monkeypatch.setattr(compiler, "_load", lambda module, name: modules.append(str(module)) or load(module, name))
    compiler.check_usable()
    (module,) = modules
    assert "ptr" in module
    assert "float*" not in module


def test_thread_count_ignores_omp_num_threads(monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(kernels, "num_cores", lambda: 12)
    assert (num_threads("syncer"), num_threads("learner")) == (12, 4)
    monkeypatch.setenv("HF_DILOCO_LEARNER_THREADS", "7")
    assert (num_threads("syncer"), num_threads("learner")) == (12, 7)


@pytest.mark.parametrize(("limit", "expected"), [("max 100000", 8), ("250000 100000", 3)])
def test_core_count_respects_container_cpu_limit(monkeypatch, tmp_path, limit, expected):
    (tmp_path / "cpu.max").write_text(limit)
    (tmp_path / "cgroup").write_text("0::/job/step\n")
    monkeypatch.setattr(cgroups, "_OWN_GROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(cgroups, "_GROUPS_ROOT", tmp_path)
    monkeypatch.setattr(kernels.os, "sched_getaffinity", lambda pid: range(8))
    assert kernels.num_cores.__wrapped__() == expected


@pytest.mark.parametrize(("name", "value"), [("KERNELS", "yes"), ("SYNCER_THREADS", "0"), ("SYNCER_THREADS", "many")])
def test_invalid_environment_variables_are_rejected(monkeypatch, name, value):
    monkeypatch.setenv(f"HF_DILOCO_{name}", value)
    with pytest.raises(ConfigError, match=f"HF_DILOCO_{name} must be .* not '{value}'"):
        arithmetic_for("syncer", 1)


def test_pool_runs_tasks_concurrently_and_preserves_order():
    together = threading.Barrier(3, timeout=60)
    assert list(Pool(3).map(lambda item: (together.wait(), item)[1], range(6))) == list(range(6))


def test_pool_waits_for_running_tasks_after_an_error():
    started = threading.Barrier(2, timeout=60)
    finished = []

    def task(item):
        started.wait()
        if item == 0:
            raise ValueError("first")
        finished.append(sum(range(100_000)))

    with pytest.raises(ValueError, match="first"):
        list(Pool(2).map(task, range(2)))
    assert len(finished) == 1


def test_pool_works_when_threads_cannot_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert list(Pool(4).map(str, range(3))) == ["0", "1", "2"]
