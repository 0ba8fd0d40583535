"""torch.distributed.rpc, in disposable processes."""

TESTED_TORCH = "2.6 to 2.16"  # by `make test-installs`; RPC is deprecated since 2.16
