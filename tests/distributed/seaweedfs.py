"""Runs SeaweedFS, a real S3 server, on loopback."""

import contextlib
import json
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import conda_tools
from support.children import Process, wait_until

_SERVICES = ("master", "volume", "filer", "s3")


def _free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def s3_server(path: Path, bucket: str) -> Iterator[Process]:
    """Start a server with one bucket, and point the S3 clients of this process and its children to it."""
    s3fs = pytest.importorskip("s3fs", reason="not installed: pip install -e '.[dev-long]'")
    weed = shutil.which("weed") or conda_tools.require("seaweedfs") / "weed"
    path.mkdir()
    user = {"name": "test", "credentials": [{"accessKey": "dummy", "secretKey": "dummy"}], "actions": ["Admin"]}
    (path / "s3.json").write_text(json.dumps({"identities": [user]}))
    flags = [f"-{service}.port{kind}" for service in _SERVICES for kind in ("", ".grpc")]
    ports = dict(zip(flags, _free_ports(len(flags)), strict=True))
    command = [weed, "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-s3"]
    command += ["-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
    command += ["-master.volumeSizeLimitMB=16", "-volume.max=32", "-volume.minFreeSpace=1MiB"]
    command += ["-master.electionTimeout=1s", *(f"{flag}={port}" for flag, port in ports.items())]
    environment = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{ports['-s3.port']}",
        "AWS_ACCESS_KEY_ID": "dummy",
        "AWS_SECRET_ACCESS_KEY": "dummy",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "no_proxy": "127.0.0.1",
    }
    server = Process(command, path / "log", directory=path)

    def is_ready() -> bool:
        assert server.running(), server.tail()
        try:
            socket.create_connection(("127.0.0.1", ports["-s3.port"])).close()
        except OSError:
            return False
        return True

    try:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in environment.items():
                patch.setenv(name, value)
            wait_until(is_ready, "the S3 server")
            s3fs.S3FileSystem(endpoint_url=environment["AWS_ENDPOINT_URL"], skip_instance_cache=True).mkdir(bucket)
            yield server
    finally:
        server.kill()
