"""RDMA port selection, on a fake sysfs of a two-socket host."""

import pytest

from p2pkv.agent.peers.link_speed import rdma_bytes_per_s
from p2pkv.transport.rails import ucx_settings, ucx_tcp_settings, with_cuda_copy, with_ports
from tests.unit.transport.sysfs import PORTS, make_host, place, write


@pytest.fixture
def root(tmp_path):
    return make_host(tmp_path, PORTS)


def test_an_agent_stripes_over_all_rails_that_it_can_open(root):
    assert ucx_settings(root=root) == {"UCX_NET_DEVICES": "mlx5_0:1,mlx5_1:1,mlx5_2:1", "UCX_MAX_RMA_RAILS": "6"}
    assert ucx_settings(root=root / "no rdma") == {}


@pytest.mark.parametrize(
    ("where", "numa", "ports"),
    [
        ("pci0/switch0/gpu", 0, "mlx5_0:1"),
        ("pci2/switch3/gpu", 0, "mlx5_0:1,mlx5_1:1"),
        ("pci9/switch4/gpu", 1, "mlx5_2:1"),
        ("pci5/gpu", -1, "mlx5_0:1,mlx5_1:1,mlx5_2:1"),
    ],
)
def test_a_worker_uses_the_rail_of_its_gpu_or_else_those_of_its_numa_node(root, where, numa, ports):
    place(root, "sys/bus/pci/devices/0000:1b:00.0", where, numa)
    assert ucx_settings("0000:1b:00.0", root)["UCX_NET_DEVICES"] == ports


@pytest.mark.parametrize(("ports", "agent_lanes"), [(1, "2"), (8, "16"), (32, "16")])
def test_each_port_gets_two_lanes_within_the_limit_of_ucx(tmp_path, ports, agent_lanes):
    root = make_host(tmp_path, [(f"pci{n}/switch/nic", 0, 400, "4: ACTIVE", True) for n in range(ports)])
    place(root, "sys/bus/pci/devices/0000:1b:00.0", "pci0/switch/gpu", 0)
    assert ucx_settings("0000:1b:00.0", root)["UCX_MAX_RMA_RAILS"] == "2"
    assert ucx_settings(root=root)["UCX_MAX_RMA_RAILS"] == agent_lanes


def test_devices_may_be_named_as_for_nccl(root):
    assert with_ports("mlx5_0, mlx5_1:1,eth0", root) == "mlx5_0:1,mlx5_1:1,eth0"


def test_the_link_speed_is_that_of_the_rails(root):
    assert rdma_bytes_per_s(root) == 3 * 400e9 / 8
    assert rdma_bytes_per_s(root / "no rdma") is None


@pytest.mark.parametrize(
    ("gpus", "subnets", "used"),
    [
        ([f"pci{n}/root/switch/gpu" for n in range(8)], "aaaaaaaaaa", 8),
        ([f"pci{n}/root/switch/gpu" for n in range(8)], "abcdefghii", 8),
        ([f"pci20/gpu{n}" for n in range(8)], "aaaaaaaabb", 8),
        ([f"pci20/gpu{n}" for n in range(8)], "aaaaabbbbb", 10),
        (["pci0/root/gpu", *(f"pci20/gpu{n}" for n in range(7))], "aaaaaaaaaa", 10),
    ],
    ids=["by PCI bridge", "a subnet for each rail", "by subnet", "two planes", "few ports are beside a GPU"],
)
def test_a_storage_fabric_of_the_same_speed_is_left_out(tmp_path, gpus, subnets, used):
    places = [f"pci{n}/root/switch/nic" for n in range(8)] + ["pci0/root/storage", "pci9/root/storage"]
    root = make_host(tmp_path, [(where, 0, 400, "4: ACTIVE", True) for where in places])
    for n, subnet in enumerate(subnets):
        write(root / f"sys/class/infiniband/mlx5_{n}/ports/1/gids/0", f"fe80:0000:0000:{ord(subnet):04x}:0:0:0:{n}")
    for n, where in enumerate(gpus):
        place(root, f"sys/bus/pci/devices/0000:{n:02x}:00.0", where, 0)
        write(root / "sys/devices" / where / "vendor", "0x10de")
        write(root / "sys/devices" / where / "class", "0x030200")
    assert ucx_settings(root=root)["UCX_NET_DEVICES"].split(",") == [f"mlx5_{n}:1" for n in range(used)]


@pytest.mark.parametrize(
    ("given", "used"),
    [
        ("rc", "rc,cuda_copy"),
        ("rc,cuda_ipc", "rc,cuda_ipc,cuda_copy"),
        ("rc,cuda", "rc,cuda"),
        ("all", "all"),
        ("^tcp", "^tcp"),
        ("^cuda,tcp", "^cuda_ipc,tcp"),
        ("^cuda_copy", "all"),
    ],
)
def test_transports_for_gpu_memory_include_cuda_copy(given, used):
    assert with_cuda_copy(given) == used


def test_tcp_segments_are_enlarged_unless_the_operator_has_sized_them():
    assert ucx_tcp_settings({"UCX_TLS": "tcp"}) == {"UCX_TCP_TX_SEG_SIZE": "64k"}
    assert ucx_tcp_settings({"UCX_TCP_RX_SEG_SIZE": "16k"}) == {}, "UCX fails if it sends more than it can receive"
