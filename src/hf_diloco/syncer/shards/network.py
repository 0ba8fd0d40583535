"""Connects a shard to the coordinator and to learners over the network."""

import ipaddress
import secrets
import socket

from hf_diloco.config import split_address
from hf_diloco.errors import ConfigError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.port.address_file import published_address
from hf_diloco.links.port.token import read_token, write_token
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.protocol.messages import ShardEndpoint
from hf_diloco.protocol.shards import FIRST_SHARD_LINK_ID
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.shards.service import ShardService

Address = tuple[str, int]


def rpc_shard(
    shard_index: int,
    directory: RunDirectory,
    coordinator: Address,
    token: str,
    *,
    listen: Address | None = None,
    advertise: Address | None = None,
) -> ShardService:
    """Create a syncer shard that communicates with the coordinator and the learners over the network.

    If the run uses TLS, the shard creates its own certificate and the coordinator forwards the fingerprint to the
    learners, so private keys never have to be copied between hosts.

    Args:
        shard_index: The index of this shard, from 1 to ``syncer_shards - 1``.
        directory: The shard's directory.
        coordinator: The coordinator's address.
        token: The run's auth token.
        listen: The address to listen on. Defaults to a free port on the interface used to reach the coordinator.
        advertise: The address that learners should connect to. If its port is 0, the listening port is used.

    Raises:
        ConfigError: If the auth token is malformed, or the directory belongs to a coordinator or another shard.
    """
    secret, run_fingerprint = read_token(token)

    def open_links(link_timeout_seconds: float) -> tuple[SyncerLinks, ShardEndpoint]:
        own_token = write_token(secret, directory.read_or_make_certificate() if run_fingerprint else None)
        certificate = directory.certificate if run_fingerprint else None
        host, port = listen or (_local_address_towards(coordinator), 0)

        def open_at(port: int) -> SyncerLinks:
            links = NetworkSyncerLinks(
                host, port, own_token, certificate=certificate, link_timeout_seconds=link_timeout_seconds
            )
            links.open()
            return links

        previous = directory.read_address()
        try:  # reuse the previous port, so that learners reconnect sooner
            links = open_at(port or (split_address(previous)[1] if previous else 0))
        except ConfigError:
            links = open_at(port)
        directory.write_address(links.address)
        public_host, public_port = advertise or (_public_host(host, coordinator), 0)
        public_port = public_port or split_address(links.address)[1]
        return links, ShardEndpoint(shard_index, public_host, public_port, read_token(own_token).fingerprint)

    link_id = FIRST_SHARD_LINK_ID + shard_index
    link = NetworkLearnerLink(*coordinator, token, link_id, secrets.token_hex(8), locate=published_address)
    return ShardService(shard_index, directory, link, open_links)


def _local_address_towards(peer: Address) -> str:
    """Return the local IP address used to reach a peer, preferring IPv4. No packet is sent."""
    family, kind, _, _, address = min(socket.getaddrinfo(*peer, type=socket.SOCK_DGRAM), key=lambda found: found[0])
    with socket.socket(family, kind) as probe:
        probe.connect(address)
        return str(probe.getsockname()[0])


def _public_host(listen_host: str, coordinator: Address) -> str:
    if listen_host not in ("0.0.0.0", "::"):
        return listen_host
    host = _local_address_towards(coordinator)
    return "" if ipaddress.ip_address(host).is_loopback else host
