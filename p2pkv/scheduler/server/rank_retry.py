"""Repeats a request without its data-parallel rank, after Envoy has forwarded it and the engine has refused it.

Envoy's own retries would send the same headers. So the endpoint picker calls the engine itself, and replaces the
response. Envoy takes such a replacement only as a whole, so even a stream reaches the client at once.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import unquote

from p2pkv.scheduler.engines.client import FAILURES, read_limited
from p2pkv.scheduler.requests.handoff import SIDECAR_HEADERS
from p2pkv.scheduler.requests.routes import is_admin
from p2pkv.scheduler.server.forward import is_end_to_end
from p2pkv.scheduler.server.request import RoutedRequest
from p2pkv.scheduler.server.retry import error_in_stream
from p2pkv.scheduler.server.traffic import BODIES, Traffic

KEEP_S: Final = 10.0
"""Seconds for which a request's body is kept if its rank has served before. Otherwise it is kept until the response."""
BODY_SHARE_MAX: Final = 1 / 4
"""Share of the memory for request bodies above which none is kept, so that they never suspend the router's queue."""
_NOT_REPEATED: Final = frozenset({"accept-encoding", *SIDECAR_HEADERS})


class Replacement(NamedTuple):
    """The successful response to a repeated request."""

    headers: list[tuple[str, str]]
    body: bytes


class RankRetry:
    """Keeps a forwarded request's body for as long as the engine may refuse its rank."""

    def __init__(self, traffic: Traffic, routed: RoutedRequest) -> None:
        self._traffic = traffic
        self._routed = routed
        self._expiry: asyncio.TimerHandle | None = None
        self._may_keep_body = False
        self.is_possible = False
        """Whether the request names a rank, and its body is still there."""

    def prepare(self) -> None:
        """Let the engine choose the rank if it might refuse ours, and the request could not be repeated."""
        traffic = self._traffic
        routed = self._routed
        chosen = routed.current
        if chosen is None or routed.rank is None:
            return
        has_room = traffic.body_bytes <= BODY_SHARE_MAX * BODIES * traffic.body_max
        self._may_keep_body = bool(routed.body) and has_room
        # Without a body, the router knows no prefix that would favor a rank.
        is_worth_naming = bool(routed.body) and chosen.endpoint.has_served
        if not self._may_keep_body and not is_worth_naming:
            routed.abandon()
            routed.go_to(chosen._replace(endpoint=chosen.endpoint.engine))

    def on_forwarded(self) -> None:
        """Keep or free the body of the request, which Envoy now has."""
        chosen = self._routed.current
        if chosen is None or not self._may_keep_body:
            self.close()
            return
        self.is_possible = True
        if chosen.endpoint.has_served:
            self._expiry = asyncio.get_running_loop().call_later(KEEP_S, self.close)

    def close(self) -> None:
        """Free the body."""
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = None
        self.is_possible = False
        self._routed.drop_body()

    async def run(self, headers: Mapping[str, str]) -> Replacement | None:
        """Send the request, whose ``headers`` are the client's, to the same server without the router's rank.

        Return None unless that succeeds, because the request itself may be invalid.
        """
        method = headers.get(":method", "POST")
        target = headers.get(":path", "")
        is_path = target.startswith("/")  # appended to an engine's URL, anything else would change the host
        if not is_path or is_admin(unquote(target.partition("?")[0])):  # the picker's port has no authentication
            return None
        routed = self._routed
        refused = routed.current
        assert refused is not None
        request_body = routed.body
        self.close()
        engine = refused.endpoint.engine
        routed.abandon()
        routed.go_to(refused._replace(endpoint=engine))
        forwarded = {name: value for name, value in headers.items() if is_end_to_end(name)}
        forwarded.update(routed.start_attempt())
        sent = [(name, value) for name, value in forwarded.items() if name not in _NOT_REPEATED]
        try:
            response = await self._traffic.client.send(engine.url + target, request_body, sent, method)
            with contextlib.closing(response):
                body = await read_limited(response)
        except FAILURES:
            return None
        if response.status != 200 or error_in_stream(body, first_event_only=True):
            return None
        self._traffic.on_rank_rejected(refused.endpoint)
        added = routed.on_response(200)
        routed.on_chunk(body)
        routed.on_end()
        if correction := routed.usage_correction(response.content_type):
            body = correction.feed(body) + correction.flush()
        own = [(name.lower(), value) for name, value in response.headers.items() if is_end_to_end(name.lower())]
        return Replacement([*own, *added], body)
