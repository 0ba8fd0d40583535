"""Tests for the generated Accelerate launch commands, GPU assignment and learner environment variables."""

import json

import pytest
from accelerate.commands.launch import _validate_launch_command, launch_command_parser

from hf_diloco.errors import ConfigError
from hf_diloco.launcher.commands import clean_environment, plan_launchers
from hf_diloco.processes.target import RUNNER

pytestmark = pytest.mark.fast

OUTER_JOB = [
    "RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID", "PET_NNODES", "PMI_RANK",
    "PMIX_RANK", "OMPI_COMM_WORLD_SIZE", "MPI_LOCALRANKID", "SLURM_PROCID", "SLURM_NTASKS", "HF_DILOCO_TOKEN",
]  # fmt: skip


@pytest.fixture
def config(tmp_path):
    def write(name="config.yaml", **values):
        values = {"compute_environment": "LOCAL_MACHINE", "distributed_type": "MULTI_GPU", "num_machines": 1, **values}
        (tmp_path / name).write_text(json.dumps(values))
        return tmp_path / name

    return write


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
    assert [launcher.config_file for launcher in launchers] == [first, second, second, second]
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
        ({"num_processes": 8}, None, "needs as many GPUs; this machine has 2"),
        ({"num_processes": 1}, 3, "needs as many GPUs; this machine has 2"),
        ({}, None, "no usable num_processes"),
        ({"num_processes": -1}, None, "no usable num_processes"),
        ({"num_processes": 16, "num_machines": 2}, None, "num_machines: 2"),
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
