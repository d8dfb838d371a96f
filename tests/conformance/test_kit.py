"""Tests the conformance kit itself: each deliberately broken connector must fail the case meant to catch it."""

import pytest

from p2pkv.testing import BLOCK_TOKENS, NotConformant, cases, check
from tests.conformance.replicas.client import Client

pytestmark = pytest.mark.cluster


class SwapsBlocks(Client):
    def load(self, cache, keys):
        return super().load(cache, keys)[::-1]


class KeysWithoutPrefix(Client):
    def keys(self, prompt):
        return [bytes(prompt.tokens[n * BLOCK_TOKENS :][:BLOCK_TOKENS]) for n in range(len(prompt.blocks))]


class ReadsTwice(Client):
    def load(self, cache, keys):
        return super().load(cache, keys) and super().load(cache, keys)


class IgnoresTheType(Client):
    def __init__(self, setup):
        super().__init__(setup._replace(dtype="float16"))


class OneStateForAll(Client):
    """Only the two replicas that were started last work."""

    started = 0

    def __init__(self, setup):
        super().__init__(setup)
        self.number = OneStateForAll.started = OneStateForAll.started + 1

    def load(self, cache, keys):
        return super().load(cache, keys) if self.number + 2 > self.started else []


class IgnoresItsDeadline(Client):
    def __init__(self, setup):
        super().__init__(setup._replace(deadline_ms=60_000))


class Raises(Client):
    survives = ()


class CleansUp(Client):
    def prefill(self, prompt):
        self.close = lambda: (self.client.open(self.layout).delete(self.keys(prompt)), self.client.close())
        return super().prefill(prompt)


class StoresWithoutPrefix(Client):
    def store(self, cache, keys, blocks, first):
        super().store(cache, keys[first:], blocks[first:], 0)


@pytest.mark.parametrize(
    ("broken", "case", "says"),
    [
        (SwapsBlocks, "round_trip", "wrong KV"),
        (KeysWithoutPrefix, "prefix_match", "wrong KV"),
        (ReadsTwice, "metrics", "the agent counts"),
        (IgnoresTheType, "layout_mismatch", "wrong KV"),
        (OneStateForAll, "concurrency", "hits are lost"),
        (IgnoresItsDeadline, "deadline", "hangs"),
        (Raises, "failure_is_recompute", "an exception reached the engine"),
        (CleansUp, "restart", "has restarted does not get its blocks"),
        (StoresWithoutPrefix, "full_arena", "before the later blocks"),
    ],
)
def test_a_broken_connector_fails_at_its_case(cell, monkeypatch, broken, case, says):
    monkeypatch.setattr(cases, "HANGS_S", 1.0)
    if case != "round_trip":
        check("round_trip", broken, cell)
    with pytest.raises(NotConformant, match=says):
        check(case, broken, cell)
