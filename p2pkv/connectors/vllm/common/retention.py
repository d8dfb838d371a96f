"""Passes the ``cpu.retain`` and ``cpu.release`` hints of requests on to the agent. Runs on vLLM's scheduler thread, and
never waits for a response.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import msgspec

from p2pkv.client.connection import Connection
from p2pkv.connectors.vllm.common.hints import lease_actions
from p2pkv.errors import P2PKVError
from p2pkv.query.kv_groups import first_retained, namespace_of
from p2pkv.types import Layout
from p2pkv.wire.engine import EngineError
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.retention import EndRetention, Retain, in_requests

log = logging.getLogger("vllm.p2pkv")

Chains = Iterable[tuple[Layout, Sequence[bytes]]]
"""The hashes of all of a request's full blocks, in order, for each layout of the engine."""


class AgentSession(NamedTuple):
    """A connection to the agent, and the layouts that are open on it."""

    connection: Connection
    layouts: Sequence[Layout]


class _Pending(msgspec.Struct):
    """The leases that an unfinished request will renew when it ends."""

    message_id: object
    retains: dict[str, int]
    chains: Callable[[], Chains]
    prompt_tokens: int | None = None  # known once the request has been scheduled


class RetentionHints:
    """Tracks the requests that have retention hints.

    A lease is requested when its request is scheduled, because the prompt's blocks could otherwise be evicted during a
    long decode. It is renewed when the request ends, which adds the output and restarts its time.

    Args:
        session: callback that returns the current session, or None if the agent is unavailable.
    """

    def __init__(self, session: Callable[[], AgentSession | None]) -> None:
        self._session = session
        self._pending: dict[str, _Pending] = {}
        self._warned = False

    def on_new_request(self, request_id: str, hints: Any, chains: Callable[[], Chains]) -> None:
        """Apply a request's releases, and remember its retains. Repeated calls for a request have no effect."""
        if hints is None or request_id in self._pending:
            return
        actions, message_id = lease_actions(hints, self._warn), getattr(hints, "message_id", None)
        for lease_id in actions.releases:
            for other in self._pending.values():
                if other.message_id != message_id:  # the samples of one request share their hints
                    other.retains.pop(lease_id, None)
            if (session := self._session_or_warning()) is not None:
                self._send(session, EndRetention(namespace_of(session.layouts[0]), lease_id))
        self._pending[request_id] = _Pending(message_id, actions.retains, chains)

    def on_scheduled(self, request_id: str) -> None:
        """Retain a request's prompt, if this is its first step."""
        if (pending := self._pending.get(request_id)) is not None and pending.prompt_tokens is None:
            self._retain(pending)

    def on_finished(self, request_id: str) -> None:
        """Retain a request's prompt and output, and forget the request."""
        if (pending := self._pending.pop(request_id, None)) is not None:
            self._retain(pending)

    def _retain(self, pending: _Pending) -> None:
        if not pending.retains:
            return
        chains = list(pending.chains())
        if pending.prompt_tokens is None:
            pending.prompt_tokens = max((layout.block_tokens * len(hashes) for layout, hashes in chains), default=0)
        if (session := self._session_or_warning()) is None:
            return
        parts = [
            (namespace_of(layout), list(hashes[first : first + KEYS_MAX]))
            for layout, hashes in chains
            for first in range(first_retained(session.layouts, layout, pending.prompt_tokens), len(hashes), KEYS_MAX)
        ]
        for (namespace, keys), *more in in_requests(parts):
            for lease_id, ttl_ms in pending.retains.items():
                self._send(session, Retain(namespace, keys, lease_id, ttl_ms, more))

    def _session_or_warning(self) -> AgentSession | None:
        session = self._session()
        if session is None:
            self._warn("the agent is unavailable")
        return session

    def _send(self, session: AgentSession, message: Retain | EndRetention) -> None:
        try:
            session.connection.submit(message, self._on_response)
        except P2PKVError as error:
            self._warn(error.problem)

    def _on_response(self, response: msgspec.Struct | P2PKVError) -> None:
        if isinstance(response, EngineError | P2PKVError):
            self._warn(response.message)

    def _warn(self, reason: str) -> None:
        if not self._warned:
            self._warned = True
            log.warning("p2pkv: a retention hint had no effect: %s. Further ones are not logged.", reason)
