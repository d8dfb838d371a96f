"""A pull that is lost to a local failure is not held against the peer."""

from __future__ import annotations

from p2pkv.fetch.breaker import Fault
from p2pkv.fetch.schedule import TRIES_MAX
from p2pkv.types import Status
from tests.unit.fetch.fakes import KEYS, Bench, Peer, responds


async def test_local_failure_ends_the_fetch_and_opens_no_breaker() -> None:
    answers = iter([Status.LOST] * 2 * Fault.FAILED.value)
    bench = Bench(responds(lambda _: next(answers, Status.OK)))
    for key in KEYS[:2] * Fault.FAILED.value:
        assert await bench.fetch([key]) == [Status.LOST]
    assert len(bench.peers[1].asked) == 2 * Fault.FAILED.value, "each fetch asks it once"
    assert bench.known.usable(1)
    assert await bench.fetch(KEYS[:1]) == [Status.OK] and bench.is_clean()


async def test_local_failure_fails_over_to_another_holder() -> None:
    bench = Bench(responds(lambda _: Status.LOST), responds())
    assert await bench.fetch(KEYS) == [Status.OK] * 6
    assert bench.known.usable(1) and bench.is_clean()


async def test_local_failure_retries_the_holder_over_another_transport() -> None:
    """For example over TCP, after the local NIXL process has died."""
    bench = Bench(responds(lambda key: Status.LOST if key in KEYS[2:4] else Status.OK))
    before, after = bench.peers[1], Peer(responds())
    bench.fetcher.transport = lambda node: after if before.asked else before
    assert await bench.fetch(KEYS) == [Status.OK] * 6
    assert (before.asked, after.asked) == ([KEYS], [KEYS[2:4]])
    assert bench.known.usable(1) and bench.is_clean()


async def test_retries_over_alternating_failing_transports_are_bounded() -> None:
    transports = [Peer(responds(lambda _: Status.LOST)) for _ in range(2)]
    bench = Bench(responds())
    bench.fetcher.transport = lambda node: transports[sum(len(transport.asked) for transport in transports) % 2]
    assert await bench.fetch(KEYS[:1]) == [Status.LOST]
    assert sum(len(transport.asked) for transport in transports) == TRIES_MAX and bench.is_clean()
