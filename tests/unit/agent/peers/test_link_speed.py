"""Link speeds and RDMA availability from sysfs, and the choice of transport."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv.agent.peers import link_speed
from p2pkv.agent.peers.transports import Transports


def make(root: Path, name: str, content: str) -> None:
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)


def test_speed_of_the_interface_with_the_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_speed.socket, "if_nameindex", lambda: [(1, "lo"), (2, "eth0"), (3, "eth1")])
    monkeypatch.setattr(
        link_speed, "interface_address", {"lo": "127.0.0.1", "eth0": "10.0.0.1", "eth1": "10.0.0.2"}.get
    )
    for name, speed in (("eth0", "25000\n"), ("eth1", "-1\n")):
        make(tmp_path, f"{name}/speed", speed)
        (tmp_path / name / "device").mkdir()
    assert link_speed.link_bytes_per_s("10.0.0.1", tmp_path) == 25e9 / 8
    assert link_speed.link_bytes_per_s("10.0.0.2", tmp_path) is None, "it says that it does not know"
    assert link_speed.link_bytes_per_s("127.0.0.1", tmp_path) is None, "it has none"
    assert link_speed.link_bytes_per_s("0.0.0.0", tmp_path) == 25e9 / 8


def test_veth_speed_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A veth always reports 10 Gb/s. A VLAN or a bond reports the speed of the interfaces below it."""
    monkeypatch.setattr(link_speed.socket, "if_nameindex", lambda: [(2, "eth0")])
    monkeypatch.setattr(link_speed, "interface_address", lambda name: "10.0.0.1")
    make(tmp_path, "eth0/speed", "10000\n")
    assert link_speed.link_bytes_per_s("10.0.0.1", tmp_path) is None
    (tmp_path / "eth0/lower_eth1").mkdir()
    assert link_speed.link_bytes_per_s("10.0.0.1", tmp_path) == 10e9 / 8


def test_rdma_needs_an_accessible_device_with_an_active_port(tmp_path: Path) -> None:
    """As in a container: sysfs shows the host's devices, and /dev/infiniband is not there."""
    rdma, verbs, devices = tmp_path / "infiniband", tmp_path / "infiniband_verbs", tmp_path / "dev"

    def why() -> str:
        return link_speed.why_no_rdma(rdma, verbs, devices)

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
    ("auto", True, ["tcp", "nixl"], "tcp"),  # the peer is configured for NIXL, but has no RDMA
    ("auto", False, ["tcp", "nixl", "rdma"], "tcp"),
    ("nixl", False, ["tcp", "nixl"], "nixl"),
    ("nixl", False, ["tcp"], "tcp"),
])  # fmt: skip
def test_a_peer_is_read_over_nixl_where_both_have_rdma_or_it_is_forced(
    kind: str, here: bool, there: list[str], picked: str
) -> None:
    card = SimpleNamespace(transports=there, features=["packed-reads"])
    transports: Any = Transports.__new__(Transports)
    transports.__dict__ |= {
        "_settings": SimpleNamespace(kind=kind), "_network": SimpleNamespace(card_of=lambda node: card),
            "tcp": "tcp",
        "nixl": SimpleNamespace(ready=True, avoids=lambda node: False) if here or kind == "nixl" else None,
    }  # fmt: skip
    assert transports.pick(1) == (transports.nixl if picked == "nixl" else "tcp")
