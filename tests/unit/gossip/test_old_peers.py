"""Tests of refusing the peers of old releases, over real loopback sockets."""

from __future__ import annotations

from typing import Any

import pytest

from p2pkv import __version__
from p2pkv.errors import PeerUnavailable
from p2pkv.gossip import driver, old_peers
from p2pkv.gossip.joining import JoinFailure, probe_seed
from p2pkv.gossip.views import PeerState
from p2pkv.wire.deletions import OVERWRITES_FEATURE
from p2pkv.wire.peer import OBSERVER, Examine, Examined
from tests.cluster.agents import until
from tests.unit.gossip.network import Node


@pytest.fixture
def released(nodes: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Provide a factory for node 1, whose metadata has no version, and whose first response to EXAMINE is an error."""
    monkeypatch.setattr(driver, "SLOW_TICK_S", 0.05)

    async def start(version: str, features: list[str]) -> Node:
        with monkeypatch.context() as patch:
            patch.setattr(driver, "__version__", "")
            node: Node = await nodes(1, card_fields={"features": features})
        failures = [PeerUnavailable("not now")]

        def examined(*_: object) -> Examined:
            if failures:
                raise failures.pop()
            return Examined(version, "ready", 0, 0, True, [], 0, 0, [])

        node.net.on(Examine, examined)
        return node

    return start


@pytest.mark.parametrize(
    ("version", "features", "reported"),
    [
        ("1.4.0", [OVERWRITES_FEATURE], "1.4.0"),
        ("1.4.0", [OBSERVER, "examine"], "1.4.0"),
        ("1.3.0", ["examine"], "1.3.0 or earlier"),
        ("1.0.0", [OBSERVER], "1.0.0"),
    ],
)
async def test_old_peer_is_refused_with_both_versions(
    nodes: Any, released: Any, caplog: pytest.LogCaptureFixture, version: str, features: list[str], reported: str
) -> None:
    old = await released(version, features)
    new = await nodes(2, old)
    await until(lambda: list(new.net.cell.old_peers))
    reason = f"runs p2pkv {reported}, but the newer node of {__version__} needs 1.5.0"
    assert reason in caplog.text
    assert new.net.counters["refused_old_release"] == 1
    assert [peer.state for peer in new.net.peers()] == [PeerState.LEFT]
    assert await probe_seed(old.net._control.handshake, new.address, lambda _: False) is JoinFailure.PROTOCOL
    assert await new.net._diagnose_seed(old.address) is JoinFailure.PROTOCOL


@pytest.mark.parametrize("version", ["1.5.0", "1.10.0"])
async def test_supported_peer_stays(nodes: Any, released: Any, version: str) -> None:
    new = await nodes(2, await released(version, [OVERWRITES_FEATURE]))
    await until(lambda: any(new.net._release_check._has_responded.values()))
    await until(lambda: new.net.supports(1, OVERWRITES_FEATURE))
    assert not list(new.net.cell.old_peers)


async def test_refused_peer_is_forgotten_once_it_stops(
    nodes: Any, released: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = await released("1.3.0", ["examine"])
    new = await nodes(2, old)
    await until(lambda: list(new.net.cell.old_peers))
    await old.net.stop()
    monkeypatch.setattr(old_peers, "FORGET_S", 0.1)
    await until(lambda: not list(new.net.cell.old_peers))
