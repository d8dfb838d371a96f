"""A peer with an open circuit breaker is probed until it responds or becomes unreachable."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from p2pkv.agent.peers import probes as module
from p2pkv.agent.peers.probes import SourceMonitor
from p2pkv.fetch.breaker import Fault
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.types import Status
from tests.cluster.agents import until

NODE = 10
ANSWERS = {Status.MISS, Status.BUSY}
"""A link speed that the node reports, as opposed to the default for a node that reports none."""


class Peer:
    """A fake peer and its transport. ``answers`` lists the outcome of each probe, and its last entry
    repeats."""

    def __init__(self) -> None:
        self.view: SimpleNamespace | None = SimpleNamespace(alive=True, age_ms=None)
        self.answers: list[Status | Exception] = [Status.TIMEOUT]
        self.asked = 0
        self.recovered: list[int] = []
        self.dropped: list[int] = []
        """Nodes whose idle connections were closed."""

    async def pull(self, request: PullRequest) -> PullResult:
        answer = self.answers[min(self.asked, len(self.answers) - 1)]
        self.asked += 1
        await asyncio.sleep(0)
        if isinstance(answer, Exception):
            raise answer
        return PullResult([answer], 0, waited_s=0.001 if answer in ANSWERS else 0.0)


@pytest.fixture
def peer() -> Peer:
    return Peer()


@pytest.fixture
async def sources(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SourceMonitor]:
    monkeypatch.setattr(module, "POLL_INTERVAL_S", 0.001)
    transports = SimpleNamespace(
        rdma=False, tcp=SimpleNamespace(peer_gone=peer.dropped.append), setup_s=lambda node: 0.0, pick=lambda node: peer
    )
    network = SimpleNamespace(peer=lambda node: peer.view, load_of=lambda node: 0, label=str)

    def on_answer(node: int) -> None:
        peer.recovered.append(node)
        made.peers.record_success(node)

    made = SourceMonitor(network, transports, on_answer=on_answer)  # type: ignore[arg-type]
    monkeypatch.setattr(made.peers, "should_probe", lambda node: True)  # without the pauses
    yield made
    await made.stop()


def fails(sources: SourceMonitor) -> None:
    """Fail enough consecutive pulls to open the circuit breaker."""
    for _ in range(Fault.FAILED.value):
        sources.peers.record_failure(NODE)


async def test_peer_is_probed_until_it_responds(sources: SourceMonitor, peer: Peer) -> None:
    peer.answers = [Status.TIMEOUT, Status.UNREACHABLE, Status.LOST, Status.MISS]
    fails(sources)
    assert sources.open_breakers == 1 and not sources.peers.usable(NODE)
    assert peer.dropped == [NODE], "what is idle there would not answer either"
    await until(lambda: not sources.open_breakers)
    assert sources.peers.usable(NODE) and peer.asked == 4


async def test_successful_probe_calls_the_callback(sources: SourceMonitor, peer: Peer) -> None:
    peer.answers = [Status.TIMEOUT, Status.BUSY]
    sources.peers.record_timeout(NODE)
    await until(lambda: not sources.open_breakers)
    assert peer.recovered == [NODE]


async def test_probe_ends_when_the_peer_is_unreachable(sources: SourceMonitor, peer: Peer) -> None:
    await ends(sources, peer, SimpleNamespace(alive=False, age_ms=5.0))


async def test_probe_ends_when_the_peer_is_forgotten(sources: SourceMonitor, peer: Peer) -> None:
    await ends(sources, peer, None)


async def ends(sources: SourceMonitor, peer: Peer, view: SimpleNamespace | None) -> None:
    fails(sources)
    await until(lambda: peer.asked > 2)
    peer.view = view
    await until(lambda: not sources.open_breakers)
    assert sources.peers.usable(NODE), "when it is back, it is asked as any other"


async def test_departed_peer_is_no_longer_probed(sources: SourceMonitor, peer: Peer) -> None:
    fails(sources)
    await until(lambda: peer.asked > 0)
    sources.on_peer_gone(NODE)
    assert sources.open_breakers == 0 and sources.peers.usable(NODE)


@pytest.mark.parametrize("view", [None, SimpleNamespace(alive=False, age_ms=5.0)], ids=["forgotten", "hidden"])
async def test_failures_after_departure_start_no_probe(
    sources: SourceMonitor, peer: Peer, view: SimpleNamespace | None
) -> None:
    peer.view = view
    sources.on_peer_gone(NODE)
    fails(sources)
    sources.peers.record_timeout(NODE)
    assert sources.open_breakers == 0 and sources.peers.usable(NODE)


async def test_probe_exception_is_logged_and_probing_continues(
    sources: SourceMonitor, peer: Peer, caplog: pytest.LogCaptureFixture
) -> None:
    peer.answers = [RuntimeError("a bug"), RuntimeError("a bug"), Status.MISS]
    fails(sources)
    await until(lambda: sources.peers.usable(NODE))
    assert peer.asked == 3 and caplog.text.count("RuntimeError: a bug") == 2
