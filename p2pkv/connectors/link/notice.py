"""Tells the agent that an engine serves with slow copies or duplicated heads, or without one of p2pkv's features.

The notice is an idle connection whose ATTACH message names the problem. The agent keeps no other state, so the
notice ends with the engine's process.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
from concurrent.futures import Future
from typing import Any, Final

from p2pkv.connectors.link.reconnect import POLL_INTERVAL_S, ReconnectThread
from p2pkv.paths import find_socket
from p2pkv.wire.engine import CODEC, Attach, FailedCheck
from p2pkv.wire.engine_types import ENGINE_PROTOCOL_MAX, ENGINE_PROTOCOL_MIN
from p2pkv.wire.limits import NAME_CHARS_MAX, TEXT_CHARS_MAX

log = logging.getLogger("vllm.p2pkv")  # vLLM formats only its own loggers; elsewhere this reaches the root logger

WEIGHTS_UNREAD: Final = "weights_unread"
"""The name under which an engine reports that it is still hashing its weights."""


class _Notice:
    def __init__(self, socket: str | None, engine: str, problem: str) -> None:
        self._path, self._engine = socket, engine
        self._attach: Attach | None = None
        self._reconnect = ReconnectThread(f"cannot tell the agent that {engine} {problem}", self._serve)

    def close(self) -> None:
        """Withdraw the notice from the agent, and ignore later failures."""
        self._reconnect.close(timeout_s=0)

    def _announce(self, **problem: str) -> None:
        """Replace the notice. ``problem`` has the field of the ATTACH message that describes it."""
        name = _fit(self._engine, NAME_CHARS_MAX)
        fields: dict[str, Any] = {field: _fit(text, TEXT_CHARS_MAX) for field, text in problem.items()}
        self._attach = Attach(ENGINE_PROTOCOL_MIN, ENGINE_PROTOCOL_MAX, name, os.getpid(), **fields)
        self._reconnect.wake()

    def _serve(self) -> None:
        """Keep a connection open while the notice stands. Unlike a ``Connection``, it does not map the arena."""
        if (attach := self._attach) is None:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
            sock.settimeout(POLL_INTERVAL_S)
            sock.connect(self._path or find_socket())
            sock.sendall(CODEC.encode(attach, 1), socket.MSG_NOSIGNAL)
            while attach is self._attach and not self._reconnect.closed.is_set():
                try:
                    if not sock.recv(4096):  # a plain recv discards the arena's descriptors that come with READY
                        return
                except TimeoutError:  # the agent has not rejected the connection
                    self._reconnect.ready()
            sock.shutdown(socket.SHUT_RDWR)  # a forked worker may hold a copy of the socket


class SlowCopiesNotice(_Notice):
    """The reason why one worker has not registered the whole arena with its GPU."""

    def __init__(self, socket: str | None, worker: str) -> None:
        super().__init__(socket, worker, "copies slowly")

    def report(self, problem: str) -> None:
        """Replace the reason, or withdraw the notice if it is empty. Calls must not overlap."""
        text = _fit(problem, TEXT_CHARS_MAX)
        if not text:
            self._attach = None
        elif self._attach is None or self._attach.slow_copies != text:
            self._announce(slow_copies=text)


class EagerSavesNotice(_Notice):
    """The reason why one engine saves every page at once, even when memory is short."""

    def __init__(self, socket: str | None, engine: str) -> None:
        super().__init__(socket, engine, "cannot save late")

    def report(self, problem: str) -> None:
        """Log the reason, and report it until the notice is closed."""
        log.warning("p2pkv: every page is saved at once, even when memory is short, because %s", problem)
        self._announce(eager_saves=problem)


class MissingEventsNotice(_Notice):
    """The reason why one engine's KV events omit the node's blocks."""

    def __init__(self, socket: str | None, engine: str) -> None:
        super().__init__(socket, engine, "cannot report the node's blocks")

    def report(self, problem: str) -> None:
        """Log the reason, and report it until the notice is closed."""
        log.warning("p2pkv: KV events omit the arena and the disk, because %s", problem)
        self._announce(missing_events=problem)


class KeptCopiesNotice(_Notice):
    """The reason why one engine stores a KV head once for each of the ranks that may hold it."""

    def __init__(self, socket: str | None, engine: str) -> None:
        super().__init__(socket, engine, "keeps each rank's copy of a KV head")

    def report(self, problem: str) -> None:
        """Log the reason, and report it until the notice is closed."""
        log.warning("p2pkv: this engine may store a KV head once for each rank, because %s", problem)
        self._announce(kept_copies=problem)


class SharingNotice(_Notice):
    """The reason why one engine does not share. Thread-safe, and no method waits for the agent.

    Args:
        socket: the path of the agent's socket, or None for the default.
        engine: the name under which ``p2pkv status`` shows the engine.
    """

    def __init__(self, socket: str | None, engine: str) -> None:
        super().__init__(socket, engine, "does not share")
        self._lock = threading.Lock()
        self.check = ""
        """The name of the failed check, or "" while the engine shares."""

    def disable(self, check: str, detail: str) -> None:
        """Report that ``check`` failed, in place of any other check. Repeating the current check has no effect."""
        if self._report(check, detail):
            message = "p2pkv: the check %s failed, so this engine serves without sharing its KV cache: %s"
            log.error(message, check, detail)

    def postpone_until(self, identity: Future[Any]) -> None:
        """Report that the engine shares only once ``identity`` is known, and then report its failure, if any."""
        detail = "the engine is hashing its model's files, and shares from its first request after that has finished"
        if not identity.done() and not self.check and self._report(WEIGHTS_UNREAD, detail):
            log.info("p2pkv: %s", detail)
        identity.add_done_callback(self._on_identified)

    def _on_identified(self, identity: Future[Any]) -> None:
        error = identity.exception()
        if error is not None:
            self.disable(getattr(error, "check", "files_unknown"), getattr(error, "detail", repr(error)))
            return
        with self._lock:
            if self.check == WEIGHTS_UNREAD:
                self.check, self._attach = "", None
                log.info("p2pkv: the model's files are hashed")

    def _report(self, check: str, detail: str) -> bool:
        """Send a check to the agent, and return whether it is new."""
        with self._lock:
            if self._reconnect.closed.is_set() or check == self.check:
                return False
            self.check = check
            failed = FailedCheck(
                _fit(self._engine, NAME_CHARS_MAX), _fit(check, NAME_CHARS_MAX), _fit(detail, TEXT_CHARS_MAX)
            )
            name = _fit(f"{self._engine} (not sharing: {check})", NAME_CHARS_MAX)
            self._attach = Attach(ENGINE_PROTOCOL_MIN, ENGINE_PROTOCOL_MAX, name, os.getpid(), failed)
            self._reconnect.wake()
        return True

    def clear(self) -> None:
        """Withdraw the notice, because the engine shares again."""
        with self._lock:
            self.check, self._attach = "", None


def _fit(text: str, chars_max: int) -> str:
    """Truncate text for a message field, and replace what UTF-8 cannot encode, such as undecodable bytes of a path."""
    return text[:chars_max].encode(errors="replace").decode()
