"""Transport based on torch.distributed.rpc, run in separate processes that can be restarted."""

TESTED_TORCH = "2.10 to 2.16"  # by `make test-extra SUITE=installs`; RPC is deprecated since 2.16
FORK_SERVER = "torch_rpc.fork_server"
START_SECONDS = 120.0  # for a fork server to import torch, possibly from a cold network disk, and test RPC
# The processes are named after these roles. `hf-diloco chaos` finds its targets by them, as in `kill:courier`.
CLIENT_ROLE = "courier"
SERVER_ROLE = "gateway"
