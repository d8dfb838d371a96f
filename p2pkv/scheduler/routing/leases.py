"""Takes and releases retention leases for clients that ask for prompt caching. See ``docs/retention.md``.

The router passes each lease to one agent, which places it in the cell as it would for its own client. This happens
after the response, so it neither delays nor fails a request, and only requests that an engine has accepted count.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import random
import time
from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from p2pkv.errors import Busy, InvalidArgument, P2PKVError, PeerUnavailable
from p2pkv.gossip.tasks import Tasks
from p2pkv.gossip.views import PeerView
from p2pkv.index.hashing import index_keys
from p2pkv.query.kv_groups import in_layout
from p2pkv.query.retained_blocks import blocks_to_retain
from p2pkv.scheduler.requests.session import credentials
from p2pkv.scheduler.routing.fallbacks import RECENT_S
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.scheduler.routing.prompt_reader import Prompt
from p2pkv.types import DEFAULT_TENANT
from p2pkv.wire.retention import FEATURE, EndLease, PlaceLease, Retained, RetentionEnded, in_requests

log = logging.getLogger(__name__)

PENDING_MAX: Final = 128
CONNECT_S: Final = 2.0
REQUEST_S: Final = 10.0
"""Timeout in seconds for an agent's response. It exceeds the time for which the agent looks for a node with room."""


class LeaseResult(StrEnum):
    """The outcome of a client's request to retain or release a prompt. The values are metric labels."""

    RETAINED = "retained"
    RELEASED = "released"
    REFUSED = "refused"
    FAILED = "failed"


class LeaseRequest(NamedTuple):
    """A client's request to retain a prompt for ``ttl_s``, or to release the lease if that is 0."""

    lease_id: str
    ttl_s: float
    prompt: Prompt


def lease_id_of(headers: Mapping[str, str], session: str, prompt: bytes) -> str:
    """Return the lease ID for a session, or for a prompt without one. It depends on the client's credentials, so that a
    client cannot release another's lease.
    """
    owner = f"{credentials(headers)}\n{session}"
    return hashlib.sha256(owner.encode(errors="replace") + (b"" if session else prompt)).hexdigest()[:32]


class Leases:
    """Sends the router's lease requests to agents. Runs on the event loop thread."""

    def __init__(self, observer: Observer) -> None:
        self.results = dict.fromkeys(LeaseResult, 0)
        self._observer = observer
        self._pending = Tasks(PENDING_MAX)
        self._requests: dict[asyncio.Task[None], LeaseRequest] = {}
        self._failed_at, self._failure = -math.inf, ""

    def submit(self, request: LeaseRequest, node: int, layout: int | None = None) -> None:
        """Start to retain or release a prompt, through the agent ``node`` if that is alive.
        ``layout`` is that of the engine that has served the prompt.

        A release keeps its place among the lease's other requests, however long those wait for their tokens. They only
        add to the lease, so they need no order among themselves.
        """
        if self._pending.full:
            self._on_failure(LeaseResult.FAILED, f"{PENDING_MAX} earlier requests are still in flight")
            return
        earlier = [
            task
            for task, each in self._requests.items()
            if each.lease_id == request.lease_id and bool(each.ttl_s) != bool(request.ttl_s)
        ]
        task = self._pending.start(self._run(request, node, layout, earlier), "retention lease")
        self._requests[task] = request
        task.add_done_callback(self._requests.pop)

    async def finish(self) -> None:
        """Wait for the requests in flight, up to a timeout, and cancel the rest."""
        await self._pending.wait(CONNECT_S)
        if self._pending:
            log.warning("%d prompts were not retained or released before the router stopped", len(self._pending))
        await self._pending.stop()

    def problems(self, now: float) -> list[tuple[str, str]]:
        """Return the latest failure as a (kind, message) pair, if it is recent."""
        return [("retention", self._failure)] if now - self._failed_at < RECENT_S else []

    async def _run(
        self, request: LeaseRequest, node: int, layout: int | None, earlier: list[asyncio.Task[None]]
    ) -> None:
        if earlier:
            await asyncio.wait(earlier)
        try:
            if request.ttl_s:
                await self._retain(request, node, layout)
            else:
                query = request.prompt.reading.query
                tenant = "" if query.tenant_id in (None, DEFAULT_TENANT) else query.tenant_id
                await self._send(self._agent(node), EndLease(tenant, request.lease_id), RetentionEnded)
                self.results[LeaseResult.RELEASED] += 1
        except P2PKVError as error:
            self._on_failure(LeaseResult.REFUSED if isinstance(error, Busy) else LeaseResult.FAILED, error.message)

    async def _retain(self, request: LeaseRequest, node: int, layout_id: int | None) -> None:
        requested_at = time.monotonic()
        reading = await request.prompt.exact()
        if not reading.tokens.packed:
            raise InvalidArgument("the router could not tokenize it")
        index, ttl_ms = self._observer.index, math.ceil(request.ttl_s * 1000)
        prompts = self._observer.resolve(reading.query, reading.tokens.packed)
        prompts = in_layout(prompts, layout_id) or prompts  # the engine may not have reported a weight update yet
        found = blocks_to_retain(prompts, index, lambda *of: index.contains_any(index_keys(*of)))
        if parts := [part async for part in found]:
            agent = self._agent(node)
            for (layout, hashes), *more in in_requests(parts):
                age_ms = int((time.monotonic() - requested_at) * 1000)  # another router may have released it since
                await self._send(agent, PlaceLease(layout, hashes, request.lease_id, ttl_ms, more, age_ms), Retained)
            self.results[LeaseResult.RETAINED] += 1

    def _agent(self, preferred: int) -> PeerView:
        network = self._observer.network
        if network.supports(preferred, FEATURE) and (peer := network.peer(preferred)) is not None:
            return peer
        if not (agents := network.live_with(FEATURE)):
            raise PeerUnavailable("no live agent supports retention")
        return random.choice(agents)

    async def _send(self, agent: PeerView, message: msgspec.Struct, response: type[msgspec.Struct]) -> None:
        await self._observer.network.call(agent.node, message, response, REQUEST_S, connect_s=CONNECT_S)

    def _on_failure(self, result: LeaseResult, cause: str) -> None:
        now, self._failure = time.monotonic(), f"a client's prompt could not be retained or released: {cause}"
        if now - self._failed_at >= RECENT_S:
            log.warning("%s", self._failure)
        self._failed_at = now
        self.results[result] += 1
