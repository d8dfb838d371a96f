"""What the host says of its links."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv.agent import topology
from p2pkv.agent.transports import Transports


def make(root: Path, name: str, content: str) -> None:
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)


def test_the_speed_of_the_interface_that_has_the_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topology.socket, "if_nameindex", lambda: [(1, "lo"), (2, "eth0"), (3, "eth1")])
    monkeypatch.setattr(topology, "interface_address", {"lo": "127.0.0.1", "eth0": "10.0.0.1", "eth1": "10.0.0.2"}.get)
    for name, speed in (("eth0", "25000\n"), ("eth1", "-1\n")):
        make(tmp_path, f"{name}/speed", speed)
        (tmp_path / name / "device").mkdir()
    assert topology.link_bytes_per_s("10.0.0.1", tmp_path) == 25e9 / 8
    assert topology.link_bytes_per_s("10.0.0.2", tmp_path) is None, "it says that it does not know"
    assert topology.link_bytes_per_s("127.0.0.1", tmp_path) is None, "it has none"
    assert topology.link_bytes_per_s("0.0.0.0", tmp_path) == 25e9 / 8


def test_a_containers_end_of_a_veth_pair_does_not_know_the_links_speed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It always says 10 Gb/s. A VLAN or a bond says what the interfaces below it can do."""
    monkeypatch.setattr(topology.socket, "if_nameindex", lambda: [(2, "eth0")])
    monkeypatch.setattr(topology, "interface_address", lambda name: "10.0.0.1")
    make(tmp_path, "eth0/speed", "10000\n")
    assert topology.link_bytes_per_s("10.0.0.1", tmp_path) is None
    (tmp_path / "eth0/lower_eth1").mkdir()
    assert topology.link_bytes_per_s("10.0.0.1", tmp_path) == 10e9 / 8


def test_an_rdma_device_counts_once_it_can_be_opened_and_has_an_active_port(tmp_path: Path) -> None:
    """As in a container: sysfs shows the host's devices, and /dev/infiniband is not there."""
    rdma, verbs, devices = tmp_path / "infiniband", tmp_path / "infiniband_verbs", tmp_path / "dev"

    def why() -> str:
        return topology.why_no_rdma(rdma, verbs, devices)

    assert why() == "no RDMA device"
    make(verbs, "uverbs0/ibdev", "mlx5_0\n")
    make(rdma, "mlx5_0/ports/1/state", "1: DOWN\n")
    assert why() == "no port of the RDMA device mlx5_0 is active"
    make(rdma, "mlx5_0/ports/1/state", "4: ACTIVE\n")
    assert "uverbs0 cannot be opened (No such file or directory" in why()
    make(devices, "uverbs0", "")
    assert not why()


@pytest.mark.parametrize(("kind", "here", "there", "picked"), [
    ("auto", True, ["tcp", "nixl", "rdma"], "nixl"),
    ("auto", True, ["tcp", "nixl"], "tcp"),  # it was told to use NIXL, and has no RDMA
    ("auto", False, ["tcp", "nixl", "rdma"], "tcp"),
    ("nixl", False, ["tcp", "nixl"], "nixl"),
    ("nixl", False, ["tcp"], "tcp"),
])  # fmt: skip
def test_a_peer_is_read_over_nixl_where_both_have_rdma_or_it_is_forced(
    kind: str, here: bool, there: list[str], picked: str
) -> None:
    card = SimpleNamespace(transports=there)
    transports: Any = Transports.__new__(Transports)
    transports.__dict__ |= {
        "_settings": SimpleNamespace(kind=kind), "_network": SimpleNamespace(card_of=lambda node: card),
            "tcp": "tcp",
        "nixl": SimpleNamespace(ready=True) if here or kind == "nixl" else None,
    }  # fmt: skip
    assert transports.pick(1) == (transports.nixl if picked == "nixl" else "tcp")


def test_this_host_can_be_asked() -> None:
    topology.link_bytes_per_s("127.0.0.1")
    topology.rdma_bytes_per_s()
