"""The DiLoCo algorithm and protocol logic, independent of I/O, clocks, threads and ``torch.distributed``."""
