"""Tests that commands, findings, logs and the HTTP API of real agents show nodes by name."""

from __future__ import annotations

import socket

import pytest

from p2pkv.types import NODE_NAME_CHARS_MAX
from tests.cluster.agents import Cluster, eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.commands import command, json_output

pytestmark = [pytest.mark.cluster]

SIZE = 65_536


def test_nodes_are_shown_by_name(cluster: Cluster) -> None:
    [reader] = cluster.start(settings={"peer.name": "gpu-1"})
    [owner] = cluster.start(seeds=(reader.address,), settings={"peer.name": "gpu-2"})
    cluster.connected()
    layout, keys = make_layout(SIZE, model="named"), new_keys(3)
    assert all(owner.open(layout).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    visible(reader.open(layout), keys)
    label = f"gpu-2 ({owner.node})"
    prompt = "--model", "named", "--hashes", ",".join(key.hex() for key in [*keys, *new_keys(1)])

    assert f"gpu-1 ({reader.node}) at" in command("status", agent=reader).stdout
    assert f"gpu-2 {owner.node[:6]}" in command("top", "-n", "1", agent=reader).stdout
    assert label in command("doctor", "--cluster", agent=reader).stdout
    assert label in command("lookup", *prompt, agent=reader).stdout
    explained = command("explain", *prompt, agent=reader).stdout
    assert explained.count(label) == 2 and "stop reason: no node has the next block" in explained
    [plan] = json_output(command("explain", "--json", *prompt, agent=reader))
    assert plan["why"] == "nobody has the next block"
    assert f"synced the index of peer {label}" in reader.log_path.read_text()

    owner.kill()
    finding = f"unreachable: {label} at".encode()
    eventually(lambda: finding in reader.http("/v1/status")[1], 20.0, why="a finding names the peer")


def test_name_defaults_to_the_host_name(cluster: Cluster) -> None:
    [agent] = cluster.start()
    assert json_output(command("status", "--json", agent=agent))["name"] == socket.gethostname()[:NODE_NAME_CHARS_MAX]
