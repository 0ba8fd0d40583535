"""The environments in which users start a run, as opposed to the tidy one of the tests."""

# What the tests set and a user would not. `as_user` removes these, and also starts a new interpreter instead of a fork.
TEST_ONLY = (
    "OMP_NUM_THREADS",  # 1, which hides thread pools that do not survive a fork
    "TOKENIZERS_PARALLELISM",  # false, which does the same
    "HF_HUB_OFFLINE",
    "USE_HUB_KERNELS",
    "HF_DILOCO_TRANSPORT",  # in the suite `direct`
    "PYTHONPATH",  # loads sitecustomize.py, which delays garbage collection and hides bitsandbytes
    "PYTEST_CURRENT_TEST",
)

# Typical of a job script that was written for torchrun on two nodes. A learner must not use its ranks or its address.
_TORCHRUN = {
    "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0", "WORLD_SIZE": "16", "NODE_RANK": "1", "NNODES": "2",
    "GPUS_PER_NODE": "8", "NCCL_DEBUG": "INFO", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", "PYTHONFAULTHANDLER": "1",
    "PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True", "TOKENIZERS_PARALLELISM": "true",
}  # fmt: skip
EXPORTS = {
    "shell": {},
    "slurm": {
        **_TORCHRUN, "SLURM_JOB_ID": "17", "SLURM_PROCID": "1", "SLURM_LOCALID": "0", "SLURM_NODEID": "1",
        "SLURM_NTASKS": "2", "SLURM_NNODES": "2", "SLURM_CPUS_PER_TASK": "2", "PMI_RANK": "1", "PMI_SIZE": "2",
        "OMP_NUM_THREADS": "2", "MKL_NUM_THREADS": "2", "LOGLEVEL": "INFO", "LC_ALL": "C", "NCCL_SOCKET_IFNAME": "ib0",
        "CUDA_DEVICE_MAX_CONNECTIONS": "1", "TRANSFORMERS_VERBOSITY": "info", "ACCELERATE_LOG_LEVEL": "info",
    },
    "cloud": {
        **_TORCHRUN, "RANK": "1", "PET_NNODES": "2", "PET_NPROC_PER_NODE": "8", "PET_NODE_RANK": "1",
        "OMPI_COMM_WORLD_RANK": "1", "OMPI_COMM_WORLD_SIZE": "2", "FI_PROVIDER": "efa", "FI_EFA_FORK_SAFE": "1",
        "NCCL_SOCKET_IFNAME": "^docker,lo,veth", "TORCH_DISTRIBUTED_DEBUG": "DETAIL", "PYTHONUNBUFFERED": "1",
        "HF_HUB_ENABLE_HF_TRANSFER": "1", "WANDB_MODE": "offline", "WANDB_RUN_ID": "job17",
    },
}  # fmt: skip


def as_user(job):
    """Return the prefix of a command that runs it without the tests' variables, and with the exports of a job."""
    exports = {"HF_HUB_DISABLE_TELEMETRY": "1", **EXPORTS[job]}
    return ["env", *(f"--unset={name}" for name in TEST_ONLY), *map("=".join, exports.items())]
