"""Stores and retains prompts on real agents, and turns their memory over."""

from __future__ import annotations

import pytest

from tests.cluster.admin_api import OPERATOR
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.pools import SIZE, serve

LIMIT = 64
"""A quarter of the 256 blocks that an arena holds."""
RETAINER = "retainer-token-of-the-gateway"


@pytest.fixture
def admin(tmp_path):
    (tmp_path / "tokens").write_text(f"operator alice {OPERATOR}\nretainer gateway {RETAINER}\n")
    return {"http.tokens": tmp_path / "tokens"}


@pytest.fixture
def disk(tmp_path):
    return {
        "disk.path": tmp_path / "disk",
        "disk.capacity": "64MiB",
        "disk.write": "all",
        "state_dir": tmp_path / "state",
    }


def stored(cache, count=20):
    keys = new_keys(count)
    assert all(cache.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    return keys


def turn_over(*caches):
    """Fill the caches three times with prompts that are reused, so that every policy prefers them."""
    for _ in range(40):
        for cache in caches:
            keys = new_keys(20)
            serve(cache, keys)
            serve(cache, keys)


def retained(agent, place="memory"):
    return agent.metric(f'p2pkv_retention_bytes{{place="{place}"}}') / SIZE


def cached(cache, keys):
    return sum(cache.get_into(keys, [bytearray(SIZE) for _ in keys], deadline_ms=30_000))
