"""A stand-in for ``vllm serve MODEL`` that stores one block in the agent, and reports it as present in HBM."""

import json
import sys
import time

import zmq

from p2pkv.agent.kv_events.format import BlockStored, encode
from p2pkv.agent.kv_events.publisher import Publisher
from p2pkv.client import AgentClient, Layout

config = json.loads(sys.argv[sys.argv.index("--kv-events-config") + 1])
layout = Layout(
    model=sys.argv[2], revision="r", kv_dtype="float16", block_tokens=16, block_bytes=4096, hash_algo="sha256"
)
with AgentClient() as client:
    cache = client.open(layout, deadline_ms=20_000)
    assert all(cache.put([(77).to_bytes(32, "big")], [bytes(4096)], deadline_ms=20_000))
    publisher = Publisher(zmq.Context(), config["endpoint"], config["replay_endpoint"])
    event = BlockStored(block_hashes=[77], parent_block_hash=None, token_ids=[5] * 16, block_size=16, medium="GPU")
    publisher.publish("", encode(time.time(), [event]))
    while publisher.replay.poll():
        publisher.serve()
