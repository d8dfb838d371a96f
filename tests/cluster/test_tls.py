"""Tests for block transfers between agents that use mutual TLS and a cell key."""

from __future__ import annotations

import contextlib
import secrets
import time
from pathlib import Path

import pytest

from p2pkv.client.connection import Connection
from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.keyring import KEY_BYTES, Key, Keyring
from p2pkv.wire.pages import AskFabric, Fabric
from p2pkv_benchmarks.harness.raw_nixl import installed
from tests.cluster.agents import Cluster, make_layout, visible
from tests.unit.gossip.certificates import Authority

pytestmark = pytest.mark.cluster
BLOCK_BYTES = 1 << 20


def test_pulls_go_through_tls(cluster: Cluster, tmp_path: Path) -> None:
    authority = Authority(tmp_path, "authority")
    keyfile.write(tmp_path / "keys", Keyring([Key(secrets.token_bytes(KEY_BYTES))]))
    agents = []
    for name in ("a", "b"):
        certificate, key = authority.issue(name)
        settings = {
            "peer.tls_certificate": certificate, "peer.tls_key": key, "peer.tls_authority": authority.path,
            "peer.keys": tmp_path / "keys",
        }  # fmt: skip
        seeds = tuple(agent.address for agent in agents)
        agents += cluster.start(1, seeds=seeds, transport="auto", settings=settings)
    cluster.connected()
    owner, reader = (agent.open(make_layout(BLOCK_BYTES)) for agent in agents)
    keys = [secrets.token_bytes(16) for _ in range(24)]
    blocks = [secrets.token_bytes(BLOCK_BYTES) for _ in keys]
    owner.put(keys, blocks)
    visible(reader, keys)
    for turn in range(3):  # the first round opens connections, and later rounds reuse them
        some = keys[turn * 8 : turn * 8 + 8]
        out = [bytearray(BLOCK_BYTES) for _ in some]
        assert reader.get_into(some, out, deadline_ms=10_000) == [True] * 8
        assert out == blocks[turn * 8 : turn * 8 + 8]
    assert agents[0].metric("p2pkv_data_protocol_errors_total") == 0
    deadline = time.monotonic() + 60
    with contextlib.closing(Connection(agents[0].socket, name="worker", deadline=deadline)) as connection:
        assert not connection.request(AskFabric(), Fabric, deadline=deadline).with_own_rdma, "it would bypass TLS"


@pytest.mark.nixl
def test_agent_says_that_tls_does_not_cover_nixl(cluster: Cluster, tmp_path: Path) -> None:
    if not installed():
        pytest.skip("NIXL is not installed")
    authority = Authority(tmp_path, "authority")
    certificate, key = authority.issue("a")
    keyfile.write(tmp_path / "keys", Keyring([Key(secrets.token_bytes(KEY_BYTES))]))
    settings = {
        "peer.tls_certificate": certificate, "peer.tls_key": key, "peer.tls_authority": authority.path,
        "peer.keys": tmp_path / "keys",
    }  # fmt: skip
    [agent] = cluster.start(1, transport="nixl", settings=settings)
    assert "blocks travel unencrypted" in agent.log()
