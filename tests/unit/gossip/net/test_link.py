"""Tests of PeerLink: matching replies to requests, limits, and error handling."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any, cast

import pytest

from p2pkv.errors import (
    Busy,
    DeadlineExceeded,
    IntegrityError,
    LayoutMismatch,
    LocalProtocolError,
    OutOfSpace,
    PeerUnavailable,
    RemoteProtocolError,
)
from p2pkv.gossip.auth.sealed import Incarnation
from p2pkv.gossip.net import link as link_module
from p2pkv.gossip.net.link import PeerLink, error_from_peer, peer_error
from p2pkv.types import NodeId
from p2pkv.wire.frame import Frame, FrameDecoder
from p2pkv.wire.peer import CODEC, Bye, PeerError, Pin, Pinned, Release, Released


class Wire(asyncio.Transport):
    """A fake transport and owner for a link, which records what the link sends and reports."""

    def __init__(self, *, dialed: bool = True) -> None:
        super().__init__()
        self.frames: list[Frame] = []
        self.errors: list[RemoteProtocolError] = []
        self.ends: list[tuple[str, bool]] = []
        self.link = PeerLink(
            Incarnation(2, 1, 1), "10.0.0.2:1", cast(Any, self), dialed=dialed, queue_bytes_max=1 << 20,
            counters=Counter(),
        )  # fmt: skip
        self.link.connection_made(self)

    def write(self, data: Any) -> None:
        self.frames += list(FrameDecoder().feed(data))

    def get_write_buffer_size(self) -> int:
        return 0

    def on_made(self, link: PeerLink) -> None: ...

    def on_malformed(self, link: PeerLink, error: RemoteProtocolError) -> None:
        self.errors.append(error)

    def on_end(self, link: PeerLink, reason: str, *, broken: bool) -> None:
        self.ends.append((reason, broken))

    def answer(self, request_id: int, message: Any) -> None:
        self.link.data_received(CODEC.encode(message, request_id))


@pytest.fixture
async def wire() -> Wire:
    return Wire()


async def wait_for_requests(wire: Wire, count: int) -> None:
    while len(wire.frames) < count:
        await asyncio.sleep(0)


async def test_replies_match_requests_in_any_order(wire: Wire) -> None:
    tasks = [asyncio.ensure_future(wire.link.request(Release(i), 5.0)) for i in range(3)]
    await wait_for_requests(wire, 3)
    assert len({f.request_id for f in wire.frames}) == 3 and wire.link.in_flight == 3
    for request, held in zip(reversed(wire.frames), (True, False, True), strict=True):
        wire.answer(request.request_id, Released(held))
    assert [answer.held for answer in await asyncio.gather(*tasks)] == [True, False, True]  # type: ignore[attr-defined]
    assert wire.link.in_flight == 0


async def test_late_reply_is_dropped_and_unsolicited_reply_is_an_error(wire: Wire) -> None:
    with pytest.raises(DeadlineExceeded):
        await wire.link.request(Release(1), 0.0)
    wire.answer(wire.frames[0].request_id, Released(True))
    assert not wire.errors
    for never in (2, 0):
        wire.answer(never, Released(True))
    assert len(wire.errors) == 2


async def test_wrong_reply_type_fails_request_and_connection(wire: Wire) -> None:
    task = asyncio.ensure_future(wire.link.request(Pin(1, [], 1), 5.0))
    await wait_for_requests(wire, 1)
    wire.answer(wire.frames[0].request_id, Released(True))
    assert len(wire.errors) == 1
    with pytest.raises(RemoteProtocolError):
        await task


async def test_broken_link_fails_pending_requests_and_reports_once(wire: Wire) -> None:
    task = asyncio.ensure_future(wire.link.request(Release(1), 5.0))
    await wait_for_requests(wire, 1)
    wire.link.connection_lost(ConnectionResetError("reset"))
    wire.link.connection_lost(None)
    with pytest.raises(PeerUnavailable, match="reset"):
        await task
    with pytest.raises(PeerUnavailable):
        await wire.link.request(Release(1), 5.0)
    assert wire.ends == [("reset", True)]


async def test_close_after_bye_is_not_a_failure(wire: Wire) -> None:
    wire.answer(0, Bye())
    wire.link.connection_lost(None)
    assert wire.ends == [("closed by the peer", False)]


async def test_requests_in_flight_are_bounded(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "IN_FLIGHT_MAX", 2)
    tasks = [asyncio.ensure_future(wire.link.request(Release(i), 5.0)) for i in range(2)]
    await wait_for_requests(wire, 2)
    with pytest.raises(Busy):
        await wire.link.request(Release(9), 5.0)
    wire.answer(wire.frames[0].request_id, Released(True))
    await tasks[0]
    tasks.append(asyncio.ensure_future(wire.link.request(Release(9), 5.0)))
    await wait_for_requests(wire, 3)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert wire.link.in_flight == 0


async def test_only_dialing_side_sends_and_only_request_types(wire: Wire) -> None:
    with pytest.raises(LocalProtocolError):
        await wire.link.request(Bye(), 1.0)
    with pytest.raises(LocalProtocolError):
        await Wire(dialed=False).link.request(Release(1), 1.0)


@pytest.mark.parametrize(
    ("error", "code", "kind"),
    [
        (LayoutMismatch("x", fields=("order",)), "layout", LayoutMismatch),
        (Busy("x"), "busy", Busy),
        (OutOfSpace("x"), "busy", Busy),
        (RemoteProtocolError("x"), "protocol", RemoteProtocolError),
        (IntegrityError("x"), "internal", RemoteProtocolError),
    ],
)
def test_errors_map_to_codes_and_back(error: Any, code: str, kind: type[Exception]) -> None:
    sent = peer_error(error)
    assert sent.code == code
    assert isinstance(error_from_peer(sent, NodeId(1)), kind)


def test_a_draining_peer_is_unavailable() -> None:
    assert isinstance(error_from_peer(PeerError("draining", "bye"), NodeId(1)), PeerUnavailable)


def test_peer_error_omits_context() -> None:
    assert "secret" not in peer_error(Busy("full", path="secret")).message


def test_pinned_answers_pin() -> None:
    assert link_module.ANSWERS[Pin] is Pinned
