"""When the router concludes that a model's sessions exceed the caches."""

import pytest

from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.routing import thrashing
from p2pkv.scheduler.routing.predict import PrefixMatch
from p2pkv.scheduler.routing.thrashing import GENERATION_S, HALF_LIFE_S, ThrashingDetector

BLOCK_TOKENS = 64
BLOCKS = 100
HOLDER = 2


class Sessions:
    def __init__(self):
        self.epochs = {HOLDER: 1}
        self.detector = ThrashingDetector(self.epochs.get)
        self.now = 0.0

    def send(self, sessions, *, is_cached, pool="m", blocks=BLOCKS):
        for session in sessions:
            keys = range(session * 1_000, session * 1_000 + blocks)
            match = PrefixMatch(blocks - 1 if is_cached else 0, keys, BLOCK_TOKENS, 0.0, {}, HOLDER)
            self.detector.on_arrival(pool, Request(pool, blocks * BLOCK_TOKENS, now=self.now), match)

    def lose(self, sessions, pool="m"):
        """Send turns that hit, and longer ones that miss."""
        self.send(sessions, is_cached=True, pool=pool)
        self.send(sessions, is_cached=False, pool=pool, blocks=BLOCKS + 10)

    @property
    def thrash(self):
        return self.detector.is_thrashing("m")


def test_sessions_that_return_evicted_show_thrashing_of_their_own_model_only():
    sessions = Sessions()
    sessions.send(range(100, 110), is_cached=False, pool="n")
    sessions.lose(range(10))
    assert sessions.thrash
    assert not sessions.detector.is_thrashing("n")


def test_prefix_that_is_evicted_while_its_request_waits_counts_once():
    sessions = Sessions()
    sessions.send(range(10), is_cached=True)
    request = Request("m", BLOCKS * BLOCK_TOKENS)
    match = PrefixMatch(0, range(BLOCKS), BLOCK_TOKENS, 0.0, {})
    evicted_tokens = sessions.detector.on_wait("m", request, match, 0)
    assert sessions.thrash
    sessions.send(range(10, 30), is_cached=True)
    assert sessions.detector.on_wait("m", request, match, evicted_tokens) == evicted_tokens
    assert not sessions.thrash


@pytest.mark.parametrize("epoch", [None, 2], ids=["gone", "restarted"])
def test_prefixes_of_a_lost_node_show_no_thrashing(epoch):
    sessions = Sessions()
    sessions.send(range(10), is_cached=True)
    sessions.epochs[HOLDER] = epoch
    sessions.send(range(10), is_cached=False)
    assert not sessions.thrash


@pytest.mark.parametrize("is_edited", [False, True])
def test_edited_turn_of_a_hybrid_model_shows_no_thrashing(is_edited):
    detector = ThrashingDetector()
    request = Request("m", BLOCKS * BLOCK_TOKENS)
    hit = PrefixMatch(BLOCKS - 1, range(BLOCKS), BLOCK_TOKENS, 0.0, {}, windows=[(BLOCK_TOKENS, 1.0)])
    detector.on_arrival("m", request, hit)
    keys = [*range(BLOCKS - 2), -1, -2] if is_edited else hit.keys
    detector.on_arrival("m", request, hit._replace(reach=0, keys=keys))
    assert detector.is_thrashing("m") != is_edited


def test_new_prompts_and_their_retries_show_no_thrashing():
    sessions = Sessions()
    for _ in range(3):
        sessions.send(range(10), is_cached=False)
    assert not sessions.thrash


def test_few_evicted_sessions_among_many_cached_ones_show_no_thrashing():
    sessions = Sessions()
    sessions.send(range(100), is_cached=True)
    sessions.lose(range(3))
    assert not sessions.thrash


def test_backlog_of_new_prompts_is_not_blamed_on_evictions():
    sessions = Sessions()
    sessions.lose(range(10))
    sessions.send(range(100, 140), is_cached=False)
    assert not sessions.thrash


def test_thrashing_ends_soon_after_the_evictions():
    sessions = Sessions()
    sessions.lose(range(100))
    sessions.now += 8 * HALF_LIFE_S
    sessions.send(range(10), is_cached=True)
    assert not sessions.thrash


def test_session_that_returns_much_later_is_not_open():
    sessions = Sessions()
    sessions.send(range(10), is_cached=True)
    sessions.now += 2 * GENERATION_S
    sessions.send(range(10), is_cached=False)
    assert not sessions.thrash


def test_session_that_always_misses_is_remembered():
    sessions = Sessions()
    sessions.send(range(10), is_cached=True)
    for _ in range(10):
        sessions.now += GENERATION_S / 2
        sessions.send(range(10), is_cached=False)
    assert sessions.thrash


def test_remembered_prefixes_and_pools_are_bounded(monkeypatch):
    monkeypatch.setattr(thrashing, "GENERATION_KEYS_MAX", 10)
    monkeypatch.setattr(thrashing, "POOLS_MAX", 2)
    sessions = Sessions()
    sessions.send(range(40), is_cached=True)
    sessions.send(range(10), is_cached=False)
    assert not sessions.thrash
    sessions.lose(range(100, 110))
    assert sessions.thrash
    for pool in "ab":
        sessions.send([0], is_cached=True, pool=pool)
    assert not sessions.thrash
