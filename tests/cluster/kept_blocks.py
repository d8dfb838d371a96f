"""Stores blocks in a keeper's memory, and checks them after the agent restarts."""

import signal

from tests.cluster.agents import make_layout
from tests.cluster.blocks import blocks_of, new_keys

SIZE = 16_384
LAYOUT = make_layout(SIZE, hash_algo="sha256")
CAPACITY, BLOCKS = "8MiB", 512
WAIT = {"deadline_ms": 30_000}


def restart(agent, how=signal.SIGKILL):
    agent.signal(how)
    agent.wait()
    agent.end()
    agent.launch()
    return agent.ready().open(LAYOUT)


def store(cache, count):
    """Look up and store a new prompt, as an engine does."""
    cache.match(keys := new_keys(count), **WAIT)
    assert all(cache.put(keys, blocks_of(keys, SIZE), **WAIT))
    return keys


def assert_served(cache, keys):
    buffers = [bytearray(SIZE) for _ in keys]
    assert all(cache.get_into(keys, buffers, **WAIT)) and buffers == blocks_of(keys, SIZE)
