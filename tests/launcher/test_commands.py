"""Tests for the generated Accelerate launch commands, GPU assignment and learner environment variables."""

import functools
import json
import os
import runpy
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch.distributed.run
import trl
from accelerate.commands import launch
from accelerate.commands.config import config_args
from accelerate.commands.launch import _validate_launch_command, launch_command_parser

from hf_diloco.errors import ConfigError
from hf_diloco.launcher.accelerate_config import saved_config_file
from hf_diloco.launcher.commands import clean_environment, describe_devices, plan_launchers
from hf_diloco.processes.target import RUNNER

pytestmark = pytest.mark.fast

OUTER_JOB = [
    "RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID", "PET_NNODES", "PMI_RANK",
    "PMIX_RANK", "OMPI_COMM_WORLD_SIZE", "MPI_LOCALRANKID", "SLURM_PROCID", "SLURM_NTASKS", "HF_DILOCO_TOKEN",
]  # fmt: skip
CONFIG_FILES = [
    *sorted(Path(trl.__file__).parent.glob("accelerate_configs/*.yaml")),
    *sorted(Path(__file__).parents[2].glob("examples/configs/*.yaml")),
]


@pytest.fixture
def config(tmp_path):
    def write(name="config.yaml", **values):
        values = {"compute_environment": "LOCAL_MACHINE", "distributed_type": "MULTI_GPU", "num_machines": 1, **values}
        (tmp_path / name).write_text(json.dumps(values))
        return tmp_path / name

    return write


@pytest.fixture(autouse=True)
def saved(config, tmp_path, monkeypatch):
    """Return a function that saves a file as `accelerate config` does."""
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    (tmp_path / "accelerate").mkdir()
    return functools.partial(config, "accelerate/default_config.yaml")


def parsed(launcher):
    """Parse the launcher's options with Accelerate."""
    given = launch_command_parser().parse_args([*launcher.accelerate_options, "train.py", "--lr", "1"])
    args, _, _ = _validate_launch_command(given)
    assert args.main_process_port == 0
    assert (args.training_script, args.training_script_args) == ("train.py", ["--lr", "1"])
    return args


def test_parent_job_environment_variables_are_removed(monkeypatch):
    for name in [*OUTER_JOB, "HF_TOKEN", "SLURM_JOB_ID"]:
        monkeypatch.setenv(name, "1")
    assert not clean_environment().keys() & set(OUTER_JOB)
    assert clean_environment()["HF_TOKEN"] == clean_environment()["SLURM_JOB_ID"] == "1"


@pytest.mark.parametrize(
    ("gpus", "environment"),
    [([], {"ACCELERATE_USE_CPU": "true"}), (["4", "5"], {"CUDA_VISIBLE_DEVICES": "4,5"})],
)
def test_two_processes_launch_without_config_file(gpus, environment):
    (launcher,) = plan_launchers(1, [], 2, gpus)
    args = parsed(launcher)
    assert launcher.environment == environment
    assert (args.num_processes, args.multi_gpu) == (2, True)


def test_single_process_without_config_needs_no_launcher():
    (launcher,) = plan_launchers(1, [], None, ["4"])
    assert launcher.environment == {"CUDA_VISIBLE_DEVICES": "4"}
    assert launcher.command(["train.py", "--lr", "1"]) == ["-m", RUNNER, "train.py", "--lr", "1"]


def test_config_files_are_assigned_in_order(config):
    first, second = config("a.yaml", num_processes=2), config("b.yaml", distributed_type="NO", use_cpu=True)
    launchers = plan_launchers(4, [first, second], None, ["0", "1"])
    assert [launcher.config.path for launcher in launchers] == [first, second, second, second]
    assert [launcher.num_processes for launcher in launchers] == [2, 1, 1, 1]
    assert [launcher.gpus for launcher in launchers] == [("0", "1"), (), (), ()]
    assert parsed(launchers[0]).num_processes == 2
    assert parsed(launchers[0]).multi_gpu
    assert parsed(launchers[1]).use_cpu
    with pytest.raises(ConfigError, match="3 times for 2 learners"):
        plan_launchers(2, [first] * 3, None, [])


def test_config_accepts_quoted_numbers(config):
    (launcher,) = plan_launchers(1, [config(num_machines="1", num_processes="2")], None, ["0", "1"])
    assert (parsed(launcher).num_machines, parsed(launcher).num_processes) == (1, 2)


def test_nproc_per_learner_overrides_config(config):
    gpu, cpu = config("gpu.yaml", num_processes=8), config("cpu.yaml", distributed_type="NO", use_cpu=True)
    first, second = plan_launchers(2, [gpu, cpu], 2, ["0", "1"])
    assert parsed(first).num_processes == parsed(second).num_processes == 2
    assert parsed(first).multi_gpu
    assert parsed(second).multi_gpu  # a file for one process, which accelerate would start as one
    assert second.environment == {"ACCELERATE_USE_CPU": "true"}
    assert parsed(plan_launchers(1, [gpu], 1, ["0"])[0]).num_processes == 1


@pytest.mark.parametrize("values", [
    {"distributed_type": "FSDP", "fsdp_config": {"fsdp_version": 2}},
    {"distributed_type": "DEEPSPEED", "deepspeed_config": {"zero_stage": 3}},
])  # fmt: skip
def test_distributed_type_is_preserved(config, values):
    (launcher,) = plan_launchers(1, [config(**values, num_processes=4)], 2, ["0", "1"])
    args = parsed(launcher)
    assert (args.num_processes, args.multi_gpu) == (2, False)
    assert args.use_fsdp == (values["distributed_type"] == "FSDP")
    assert args.use_deepspeed == (values["distributed_type"] == "DEEPSPEED")


@pytest.mark.parametrize(
    ("num_learners", "nproc", "gpus", "expected"),
    [
        (2, None, "0 1 2 3", ["0", "1"]),
        (3, None, "0 1", ["0", "1", "0"]),
        (2, 2, "0 1 2 3", ["0 1", "2 3"]),
        (2, 2, "5 7", ["5 7", "5 7"]),
        (3, 2, "0 1 2", ["0 1", "2 0", "1 2"]),
    ],
)
def test_gpus_are_divided_among_learners(num_learners, nproc, gpus, expected):
    launchers = plan_launchers(num_learners, [], nproc, gpus.split())
    assert [" ".join(launcher.gpus) for launcher in launchers] == expected


@pytest.mark.parametrize(
    ("values", "nproc", "message"),
    [
        ({"num_processes": 8}, None, "num_processes in .* needs as many GPUs; this machine has 2"),
        ({"num_processes": 1}, 3, "needs as many GPUs; this machine has 2"),
        ({}, None, "no usable num_processes"),
        ({"num_processes": -1}, None, "no usable num_processes"),
        ({"num_processes": 16, "num_machines": 2}, None, "num_machines: 2.* Pass --nproc-per-learner 8"),
        ({"num_processes": 2, "gpu_ids": "1"}, None, "gpu_ids in .* selects 1"),
        ({"num_processes": "two"}, None, "num_processes: 'two'"),
        ({"num_processes": 1, "mixed_precison": "bf16"}, None, r"config\.yaml had unknown keys .*mixed_precison"),
        ({"distributed_type": "XLA"}, None, "distributed_type: XLA"),
        ({"compute_environment": "AMAZON_SAGEMAKER"}, None, "compute_environment: AMAZON_SAGEMAKER"),
    ],
)
def test_unsupported_launch_is_rejected(config, values, nproc, message):
    with pytest.raises(ConfigError, match=message):
        plan_launchers(1, [config(**values)], nproc, ["0", "1"])


@pytest.mark.parametrize("text", ["[", "- a", "num_processes: 2", "\x00"])
def test_invalid_config_file_is_rejected(tmp_path, text):
    (tmp_path / "a.yaml").write_text(text)
    with pytest.raises(ConfigError, match=r"a\.yaml (cannot be read|is not an Accelerate config file)"):
        plan_launchers(1, [tmp_path / "a.yaml"], None, [])


def started(options, monkeypatch):
    """Return the number of processes that `accelerate launch` starts with these options, and their settings."""
    found = []

    def record(num_processes, variables):
        prefixes = ("ACCELERATE_", "FSDP_", "PARALLELISM_")
        found.append((int(num_processes), {name: variables[name] for name in variables if name.startswith(prefixes)}))

    monkeypatch.setattr(torch.distributed.run, "run", lambda args: record(args.nproc_per_node, os.environ))
    monkeypatch.setattr(
        launch, "simple_launcher", lambda args: record(1, launch.prepare_simple_launcher_cmd_env(args)[1])
    )
    monkeypatch.setattr(launch, "is_deepspeed_available", lambda: True)
    monkeypatch.setitem(sys.modules, "deepspeed.launcher.runner", Mock())
    launch.launch_command(launch_command_parser().parse_args([*options, "train.py"]))
    return found


@pytest.mark.parametrize("path", CONFIG_FILES, ids=lambda path: f"{path.parents[1].name}/{path.name}")
def test_learner_starts_as_under_accelerate_launch(path, monkeypatch):
    (launcher,) = plan_launchers(1, [path], None, list("01234567"))
    expected = started(["--config_file", str(path), "--main_process_port", "0"], monkeypatch)
    assert started(launcher.accelerate_options, monkeypatch) == expected
    assert [launcher.num_processes] == [num_processes for num_processes, _ in expected]


def test_saved_config_is_used_unless_another_is_named(saved, config):
    path = saved(distributed_type="NO", mixed_precision="bf16")
    assert (
        str(saved_config_file())
        == runpy.run_path(config_args.__file__, run_name=config_args.__name__)["default_config_file"]
    )
    launchers = plan_launchers(2, [], None, [])
    assert [parsed(launcher).mixed_precision for launcher in launchers] == ["bf16", "bf16"]
    assert not launchers[0].is_plain
    assert describe_devices(launchers) == f"2 processes on the CPU, with the settings in {path}"
    assert parsed(plan_launchers(1, [config(num_processes=1)], None, [])[0]).mixed_precision == "no"


def test_gpus_of_the_saved_config_are_taken_first(saved):
    saved(distributed_type="NO", gpu_ids="2")
    launchers = plan_launchers(2, [], 2, list("0123"))
    assert [(one.gpus, parsed(one).gpu_ids) for one in launchers] == [(("2", "0"), "all"), (("1", "3"), "all")]


def test_saved_config_does_not_make_several_ranks_share_gpus(saved):
    saved(num_processes=4)
    assert plan_launchers(1, [], None, list("0123"))[0].num_processes == 4
    with pytest.raises(ConfigError, match=r"num_processes: 4, .* Pass --gpus-per-learner 2"):
        plan_launchers(2, [], None, list("0123"))
    assert [one.gpus for one in plan_launchers(2, [], 2, list("0123"), 2)] == [("0", "1"), ("2", "3")]


def test_learners_divide_the_gpus_of_their_config(config):
    files = [config("a.yaml", distributed_type="NO", gpu_ids=0), config(distributed_type="NO", gpu_ids="2,3")]
    assert [one.gpus for one in plan_launchers(4, files, None, list("0123"))] == [("0",), ("2",), ("3",), ("2",)]


def test_config_of_several_machines_serves_one_with_its_processes(config):
    (launcher,) = plan_launchers(1, [config(num_machines=2, num_processes=4, machine_rank=1)], 2, ["0", "1"])
    assert (parsed(launcher).num_machines, parsed(launcher).num_processes) == (1, 2)


@pytest.mark.parametrize(("use_cpu", "gpus", "gpus_per_learner"), [(False, [], 0), (True, ["0"], 1)])
def test_gpus_per_learner_overrides_the_device_of_the_config(config, use_cpu, gpus, gpus_per_learner):
    (launcher,) = plan_launchers(1, [config(distributed_type="NO", use_cpu=use_cpu)], None, gpus, gpus_per_learner)
    assert (parsed(launcher).use_cpu, list(launcher.gpus)) == (not use_cpu, gpus)
