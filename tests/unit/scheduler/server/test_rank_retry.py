"""The endpoint picker names a rank that has never served only if it can repeat the request."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from p2pkv.scheduler.server import rank_retry
from p2pkv.scheduler.server.traffic import BODIES


def prepared(*, has_served: bool, has_room: bool) -> tuple[rank_retry.RankRetry, Mock]:
    routed = Mock(rank=1, body=b"{}")
    routed.current.endpoint.has_served = has_served
    traffic = SimpleNamespace(body_max=100, body_bytes=0 if has_room else 100 * BODIES)
    retry = rank_retry.RankRetry(traffic, routed)  # type: ignore[arg-type]
    retry.prepare()
    return retry, routed


@pytest.mark.parametrize("has_served", [False, True])
def test_under_short_memory_only_a_rank_that_has_served_is_named(has_served: bool) -> None:
    _, routed = prepared(has_served=has_served, has_room=False)
    assert routed.go_to.called != has_served


@pytest.mark.parametrize("has_served", [False, True])
def test_the_body_expires_only_if_its_rank_has_served(monkeypatch: pytest.MonkeyPatch, has_served: bool) -> None:
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: SimpleNamespace(call_later=lambda _, expire: expire()))
    retry, _ = prepared(has_served=has_served, has_room=True)
    retry.on_forwarded()
    assert retry.is_possible != has_served
