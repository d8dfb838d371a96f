"""The choice of the peers that a node asks for their prices."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from p2pkv.agent.pool.peers import NetworkPeers


def test_sample_checks_few_peers_and_finds_all_eligible_ones() -> None:
    card, checked, usable = SimpleNamespace(features=[]), [], range(1_000)

    def peer(node: int) -> SimpleNamespace:
        checked.append(node)
        return SimpleNamespace(node=node, alive=True, card=card)

    network = cast(Any, SimpleNamespace(card=card, peer=peer, in_pool=lambda _: True))
    peers = NetworkPeers(network, cast(Any, None), lambda node: node in usable, lambda: range(1_000), 0)
    assert len(set(peers.sample(8))) == len(checked) == 8
    usable = range(3)
    assert sorted(peers.sample(8)) == [0, 1, 2]
