"""Tests that the learner's gloo process groups respect the user's distributed settings."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from hf_diloco.learner.ranks.groups import choose_interface, new_gloo_group

pytestmark = pytest.mark.fast

INTERFACES = {"lo": [], "docker0": [], "eth0": [], "eth1": ["127.0.0.1"], "ib0": []}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "eth1"),
        ({"LOCAL_WORLD_SIZE": "4"}, None),
        ({"GLOO_SOCKET_IFNAME": "eth0"}, None),
        ({"NCCL_SOCKET_IFNAME": "ib"}, "ib0"),
        ({"NCCL_SOCKET_IFNAME": "eth"}, "eth1"),
        ({"NCCL_SOCKET_IFNAME": "=eth"}, None),
        ({"NCCL_SOCKET_IFNAME": "^docker,eth"}, "ib0"),
        ({"NCCL_SOCKET_IFNAME": "^=docker0,eth1"}, "eth0"),
    ],
)
def test_network_interface_is_chosen_from_environment(settings, expected):
    environment = {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", **settings}
    assert choose_interface(environment, INTERFACES) == expected


@pytest.mark.parametrize(("minutes", "expected"), [(1, 30), (120, 120)])
def test_timeout_is_inherited_from_default_group_with_lower_bound(minutes, expected, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timedelta(minutes=minutes))
    try:
        assert new_gloo_group()._get_backend(torch.device("cpu")).options._timeout == timedelta(minutes=expected)
    finally:
        dist.destroy_process_group()
