"""Implements the ``hf-diloco shard`` command."""

import logging
import signal
import sys
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.cli.factories import MergeOption, OuterOptimizerOption, import_factories
from hf_diloco.config import DiLoCoPlugin, read_secret_file, split_address
from hf_diloco.core.settings import MAX_SYNCER_SHARDS
from hf_diloco.storage.run_directory import RunDirectory


def shard(
    coordinator: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of `hf-diloco syncer`.")],
    index: Annotated[
        int,
        typer.Option(metavar="K", min=1, max=MAX_SYNCER_SHARDS - 1, help="From 1 to N-1. Shard 0 is the coordinator."),
    ],
    shard_dir: Annotated[
        Path,
        typer.Option(metavar="DIR", help="Directory for this shard's checkpoints and journal. Reuse it on restart."),
    ],
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address to listen on for learners. Default: a free port on the interface facing the coordinator.",
        ),
    ] = None,
    advertise: Annotated[
        str | None,
        typer.Option(metavar="HOST[:PORT]", help="Address that learners connect to, for example behind NAT."),
    ] = None,
    token_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="The run's auth token. Default: HF_DILOCO_TOKEN or HF_DILOCO_TOKEN_FILE."),
    ] = None,
    stopped_exit_code: Annotated[
        int,
        typer.Option(
            metavar="CODE", min=0, max=125, help="Exit code after SIGTERM, so that a scheduler can replace the shard."
        ),
    ] = 0,
    outer_optimizer: OuterOptimizerOption = None,
    merge: MergeOption = None,
) -> None:
    """Run one shard of a syncer that was started with --syncer-shards N.

    The shard registers with the coordinator, which passes its address on to the learners. It exits when the run
    finishes. After a failure, run the same command again to recover without losing any merges. To stop a run, stop the
    coordinator first, because it collects the model from the shards.

    The coordinator then saves a complete checkpoint of up to 12 bytes per parameter. After such a stop, or in a restore
    from the mirror, you can change --syncer-shards. To export a model during the run, first copy the directory of each
    shard K to RUN_DIR/shards/K.

    While a shard is down, its fragments are not merged and no learner can join. If its directory is lost, restore the
    run from its mirror, or roll back to the complete checkpoint of the last stop.
    """
    address = split_address(coordinator, name="the coordinator's address")
    listen_address = split_address(listen, name="--listen", any_port=True) if listen else None
    advertised = None
    if advertise:
        has_port = ":" in advertise and not advertise.endswith("]")
        advertised = split_address(advertise if has_port else f"{advertise}:0", name="--advertise", any_port=True)
    if token_file is None:
        token = DiLoCoPlugin(syncer=coordinator, learner_id=0).read_token()
    else:
        token = read_secret_file(token_file, repair=True)
    import_factories(outer_optimizer, merge)

    from hf_diloco.syncer.shards.network import rpc_shard  # imports torch, which takes seconds

    logging.basicConfig(stream=sys.stdout, format="%(asctime)s %(levelname)s %(message)s")
    for package in ("hf_diloco.syncer", "hf_diloco.storage"):
        logging.getLogger(package).setLevel(logging.INFO)
    with RunDirectory(shard_dir) as directory:
        service = rpc_shard(index, directory, address, token, listen=listen_address, advertise=advertised)
        exit_code = 0

        def stop(*_: object) -> None:
            nonlocal exit_code
            exit_code = stopped_exit_code
            service.stop()

        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, stop)
        service.run()
    raise typer.Exit(exit_code)
