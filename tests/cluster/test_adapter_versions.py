"""Agents learn the content digests of adapters from their engines, and pass them on to peers and routers."""

import contextlib
import json

from p2pkv.connectors.link.adapter_publisher import AdapterPublisher
from p2pkv.index.adapter_keys import PUBLISHED_MAX, mask_of, masked, version_layout
from p2pkv.index.vllm_hashes import LoraAdapter, VllmHasher
from tests.cluster.agents import Cluster, eventually, make_layout

LAYOUT = make_layout(4096, block_tokens=16, hash_algo="sha256")
TOKENS = list(range(64))
ADAPTER = LoraAdapter("sql", "/adapters/sql")


def store(agent, content):
    hashes = VllmHasher().block_hashes(TOKENS, 16, lora=ADAPTER)
    keys = [masked(each, 32, mask_of(*ADAPTER, content)) for each in hashes]
    agent.open(LAYOUT).put(keys, [bytes(4096)] * len(keys))


def found(agent):
    query = {"model": LAYOUT.model, "token_ids": TOKENS, "lora_name": ADAPTER.name, "lora_path": ADAPTER.path}
    _, body = agent.http("/query", body=json.dumps(query).encode())
    return any(each["CPU"] == len(TOKENS) for nodes in json.loads(body).values() for each in nodes.values())


def test_peer_finds_the_current_version_among_many_adapters_and_after_a_restart():
    with Cluster() as cluster:
        peer, agent = cluster.start(2)
        store(agent, "one")
        client = agent.client()
        for number in range(PUBLISHED_MAX + 10):
            client.open(version_layout(LAYOUT, f"other {number}", "/other", "one"))
        assert len(json.loads(agent.http("/v1/blocks")[1])["namespaces"]) == PUBLISHED_MAX + 1
        with contextlib.closing(AdapterPublisher(agent.socket, LAYOUT)) as publisher:
            publisher.publish(*ADAPTER, "one")
            eventually(lambda: found(peer), 30)
            publisher.publish(*ADAPTER, "two")
            eventually(lambda: not found(peer), 30)
            agent.terminate()
            agent.launch()
            store(agent.ready(), "two")
            eventually(lambda: found(agent), 30)
