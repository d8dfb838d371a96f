"""Tests of choosing the address to advertise when the agent listens on all interfaces."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest

from p2pkv.gossip import own_address
from p2pkv.gossip.own_address import own_host

ROUTES = """Iface\tDestination\tGateway
eth1\t0002000A\t00000000
eth0\t00000000\t0100000A
"""
ADDRESSES = """00000000000000000000000000000001 01 80 10 80       lo
fe80000000000000000000fffe000001 04 40 20 80     eth0
fd000000000000000000000000000002 04 40 00 82     eth0
"""


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "route").write_text(ROUTES)
    (tmp_path / "if_inet6").write_text(ADDRESSES)
    interfaces = {"lo": "127.0.0.1", "eth0": "10.0.0.7", "eth1": "10.0.2.7"}
    monkeypatch.setattr(own_address, "interface_address", lambda name: interfaces.get(name, ""))
    monkeypatch.setattr(own_address.socket, "if_nameindex", lambda: list(enumerate(interfaces, 1)))
    return tmp_path


def test_default_route_interface_is_preferred(host: Path) -> None:
    assert own_host("0.0.0.0", proc=host) == own_host("::", proc=host) == "10.0.0.7"


def test_ipv6_only_host_uses_global_address(host: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_address, "interface_address", lambda _: "")
    assert own_host("::", proc=host) == "fd00::2"
    assert own_host("0.0.0.0", proc=host) == "127.0.0.1", "there is no other"


def test_route_to_seed_selects_the_address(host: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sources: dict[Any, str] = {(socket.AF_INET, "10.0.2.9"): "10.0.2.7", (socket.AF_INET6, "fd00::9"): "fd00::2"}
    monkeypatch.setattr(own_address, "_source_for", lambda *asked: sources.get(asked, ""))
    assert own_host("0.0.0.0", ["10.0.3.1", "10.0.2.9"], host) == "10.0.2.7"
    assert own_host("::", ["fd00::9"], host) == "fd00::2"
    assert own_host("0.0.0.0", ["fd00::9"], host) == "10.0.0.7", "an IPv4 listener ignores IPv6 seeds"


def test_loopback_seed_selects_loopback() -> None:
    assert own_host("0.0.0.0", ["127.0.0.1"]) == "127.0.0.1"
