"""A fast replacement for `torchrun --standalone`. Usage: ``python ranks.py NUM_RANKS SCRIPT...``.

The ranks are forked from this process, which has already imported torch (see ``tests/support/preloaded.py``). If one
rank fails, the remaining ranks are killed.
"""

import os
import runpy
import signal
import sys

from support.preloaded import start_fork_server, uses_rpc


def run_rank(rank: int, num_ranks: int, port: int) -> None:
    """Run the script as one rank."""
    place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": num_ranks, "LOCAL_WORLD_SIZE": num_ranks}
    place |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "TORCHELASTIC_USE_AGENT_STORE": True}
    os.environ.update({name: str(value) for name, value in place.items()})
    if rank == 0 and "HF_DILOCO_SYNCER" in os.environ and uses_rpc():
        start_fork_server("courier")
    sys.argv, sys.path[0] = sys.argv[2:], os.path.dirname(sys.argv[2])
    runpy.run_path(sys.argv[0], run_name="__main__")


def main() -> None:
    num_ranks = int(sys.argv[1])
    pids = []
    pipes = []
    for rank in range(num_ranks):
        read_end, write_end = os.pipe()
        pids.append(os.fork())
        if not pids[-1]:
            port = int(os.read(read_end, 16))
            return run_rank(rank, num_ranks, port)
        pipes.append(write_end)
    from torch.distributed import TCPStore  # starts a thread, so it must follow the forks

    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    for pipe in pipes:
        os.write(pipe, str(store.port).encode())
    while pids:
        pid, status = os.wait()
        pids.remove(pid)
        if status:
            for other in pids:
                os.kill(other, signal.SIGKILL)
            sys.exit(f"a rank has ended with {os.waitstatus_to_exitcode(status)}")


if __name__ == "__main__":
    main()
