"""The UCX variables of agents and workers, on a fake sysfs."""

import pytest

from p2pkv.transport.nixl.environment import DEVICES, configured, for_agent, for_worker
from tests.unit.transport.sysfs import PORTS, make_host, place

GPU = "0000:1b:00.0"


@pytest.mark.parametrize(
    ("given", "used"),
    [("", "^rc_gda"), ("rc", "rc,cuda_copy"), ("^tcp", "^tcp,rc_gda"), ("^cuda", "^cuda_ipc,rc_gda")],
)
def test_the_agent_allows_cuda_copy_and_excludes_rc_gda(given, used):
    assert for_agent(configured("", given, {}), {})["UCX_TLS"] == used
    assert for_agent({}, {"UCX_TLS": given})["UCX_TLS"] == used


def test_the_agent_expects_many_peers_unless_told_otherwise():
    assert [for_agent({}, given)["UCX_NUM_EPS"] for given in ({}, {"UCX_NUM_EPS": "4"})] == ["256", "4"]


def test_agents_and_workers_soon_notice_dead_endpoints():
    assert for_agent({}, {})["UCX_KEEPALIVE_INTERVAL"] == "1s"
    assert for_worker({}, GPU, all_rails=False)["UCX_KEEPALIVE_INTERVAL"] == "1s"


def test_the_agent_connects_without_blocking():
    assert for_agent({}, {})["UCX_TCP_CONN_NB"] == "y"


@pytest.mark.parametrize(
    ("given", "all_rails", "used"),
    [
        ("", False, "mlx5_0:1"),
        ("", True, "mlx5_0:1,mlx5_1:1,mlx5_2:1"),
        ("mlx5_20:1", False, "mlx5_0:1"),
        ("mlx5_1,mlx5_2:1,mlx5_5:1", False, "mlx5_1:1,mlx5_2:1"),
        ("lo", True, "lo"),
        ("all", False, "all"),
        ("^mlx5_3:1", False, "^mlx5_3:1"),
    ],
)
def test_a_worker_uses_only_devices_that_it_has(tmp_path, given, all_rails, used):
    root = make_host(tmp_path, PORTS)
    place(root, f"sys/bus/pci/devices/{GPU}", "pci0/switch0/gpu", 0)
    assert for_worker(configured(given, "", {}), GPU, all_rails=all_rails, root=root)[DEVICES] == used
