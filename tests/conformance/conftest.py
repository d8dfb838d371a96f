"""Fixtures for `make test-conformance`. If the engines are not installed, only the tests that need none run."""

import os
import uuid

import pytest

from p2pkv.testing import Cell, Setup
from tests.conformance.replicas.common import new_prompt

os.environ |= {"DO_NOT_TRACK": "1", "LMCACHE_TRACK_USAGE": "false", "VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1"}
os.environ |= {"VLLM_CPU_KVCACHE_SPACE": "1", "OMP_NUM_THREADS": "1"}

collect_ignore = [] if os.environ.get("TEST_ENGINES") else ["engines"]


@pytest.fixture(scope="session")
def cell():
    with Cell() as started:
        yield started


@pytest.fixture
def start(cell):
    """Start replicas, beside agent "a" or "b", of a model that no other test uses."""
    model, replicas = uuid.uuid4().hex, []

    def started(kind, agent, deadline_ms=20_000, **arguments):
        replicas.append(kind(Setup(getattr(cell, agent).socket, model, deadline_ms=deadline_ms), **arguments))
        return replicas[-1]

    yield started
    for replica in replicas:
        replica.close()


@pytest.fixture
def computed(cell):
    """Have a replica compute a new prompt, and return the prompt once both agents know its blocks."""

    def by(replica, blocks=6, **namespace):
        prompt = new_prompt(blocks)
        assert replica.prefill(prompt, **namespace) == []
        cell.wait_for_gossip()
        return prompt

    return by
