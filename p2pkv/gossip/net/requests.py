"""Dispatches requests from peers to one handler per message type, and limits the number of concurrent requests per
connection.
"""

from __future__ import annotations

import inspect
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from p2pkv.errors import P2PKVError
from p2pkv.gossip.net.link import PeerLink, peer_error
from p2pkv.gossip.tasks import Tasks
from p2pkv.wire.peer import PeerError

REQUESTS_MAX: Final = 64
"""Maximum number of requests that are handled concurrently per peer connection. Further requests get a "busy" error."""

log = logging.getLogger("p2pkv.gossip.net.requests")

Answer = msgspec.Struct | None
Handler = Callable[[PeerLink, msgspec.Struct], Awaitable[Answer] | Answer]


class Requests:
    """Dispatches peer requests to their handlers and sends the replies. Use only on the event loop's thread."""

    def __init__(self, tasks: Tasks, counters: Counter[str]) -> None:
        self.handlers: dict[type[msgspec.Struct], Handler] = {}
        self._tasks = tasks
        self._counters = counters

    def take(self, link: PeerLink, request_id: int, message: msgspec.Struct) -> None:
        """Run the handler for a request that arrived on a control connection, and send the handler's reply or error to
        the peer.
        """
        handler = self.handlers.get(type(message))
        if handler is None:
            self._answer(link, request_id, PeerError("unsupported", "no handler for this request"))
        elif link.answering >= REQUESTS_MAX:
            self._counters["requests_refused"] += 1
            self._answer(link, request_id, PeerError("busy", "too many concurrent requests"))
        else:
            try:
                answer = handler(link, message)
            except Exception as error:  # the peer must get a reply, whatever the failure
                answer = self._failed(error)
            if inspect.isawaitable(answer):
                link.answering += 1
                task = self._tasks.start(self._answer_later(link, request_id, answer), "p2pkv-peer-request")
                if inspect.iscoroutine(answer):
                    task.add_done_callback(lambda _: answer.close())  # the task may be canceled before it starts
            else:
                self._answer(link, request_id, answer)

    async def _answer_later(self, link: PeerLink, request_id: int, answer: Awaitable[Answer]) -> None:
        try:
            reply = await answer
        except Exception as error:
            reply = self._failed(error)
        finally:
            link.answering -= 1
        self._answer(link, request_id, reply)

    def _answer(self, link: PeerLink, request_id: int, answer: Answer) -> None:
        if answer is not None and request_id:
            link.reply(request_id, answer)

    def _failed(self, error: Exception) -> PeerError:
        if isinstance(error, P2PKVError):
            return peer_error(error)
        log.error("unexpected error while handling a peer's request", exc_info=error)
        return PeerError("internal", "internal error while handling the request")
