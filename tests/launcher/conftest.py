"""Fixtures for the launcher's tests."""

import importlib.util
import shutil
import subprocess

import pytest
from ray_cluster import UNSHARE, Cluster


@pytest.fixture
def cluster(tmp_path):
    """Yield an isolated Ray cluster that initially has no nodes."""
    if importlib.util.find_spec("ray") is None or not all(map(shutil.which, ("ip", "unshare", "nsenter", "hostname"))):
        pytest.skip("needs ray, ip, unshare, nsenter and hostname")
    if subprocess.run([*UNSHARE, "ip", "link", "add", "eth0", "type", "bridge"], capture_output=True).returncode:
        pytest.skip("needs permission to create namespaces and bridges")
    cluster = Cluster(tmp_path)
    yield cluster
    cluster.close()
