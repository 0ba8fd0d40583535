"""Links that always use RPC. Runs pass the transport as an argument instead."""

from __future__ import annotations

from pathlib import Path

from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.syncer_end import NetworkSyncerLinks


class RpcLearnerLink(NetworkLearnerLink):
    """A `NetworkLearnerLink` that always uses RPC."""

    def __init__(self, host: str, port: int, token: str, learner_id: int, incarnation: str) -> None:
        super().__init__(host, port, token, learner_id, incarnation, transport="rpc")


class RpcSyncerLinks(NetworkSyncerLinks):
    """A `NetworkSyncerLinks` variant that requires RPC."""

    def __init__(
        self,
        listen_host: str,
        listen_port: int,
        token: str,
        *,
        certificate: Path | None = None,
        status: Path | None = None,
        link_timeout_seconds: float = 10.0,
    ) -> None:
        super().__init__(
            listen_host,
            listen_port,
            token,
            certificate=certificate,
            status=status,
            link_timeout_seconds=link_timeout_seconds,
            transport="rpc",
        )
