"""Reports that an engine serves without sharing its KV cache, in the engine's log and to its agent.

The notice is an idle connection whose ATTACH message names the failed check. The agent keeps no other state, so the
notice ends with the engine's process. Agents of 1.0.0 and 1.1.0 ignore those fields, and show only the connection's
name.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import threading
from typing import Final

from p2pkv.paths import find_socket
from p2pkv.wire.engine import CODEC, Attach, FailedCheck
from p2pkv.wire.engine_types import ENGINE_PROTOCOL_MAX, ENGINE_PROTOCOL_MIN
from p2pkv.wire.limits import NAME_CHARS_MAX, TEXT_CHARS_MAX

log = logging.getLogger("vllm.p2pkv")  # vLLM formats only its own loggers; elsewhere this reaches the root logger

POLL_S: Final = 0.5
"""Interval in seconds between connection attempts, and the longest time for which a withdrawn notice stays visible."""


class SharingNotice:
    """The reason why one engine does not share. Thread-safe, and no method waits for the agent.

    Args:
        socket: the path of the agent's socket, or None for the default.
        engine: the name under which ``p2pkv status`` shows the engine.
    """

    def __init__(self, socket: str | None, engine: str) -> None:
        self._path, self._engine = socket, engine
        self._lock = threading.Lock()
        self._withdrawn = threading.Event()
        self._closed = False
        self.check = ""
        """The name of the failed check, or "" while the engine shares."""

    def disable(self, check: str, detail: str) -> None:
        """Report that ``check`` failed, in place of any other check. Repeating the current check has no effect."""
        with self._lock:
            if self._closed or check == self.check:
                return
            self.check = check
            self._withdrawn.set()
            self._withdrawn = withdrawn = threading.Event()
        log.error("p2pkv: the check %s failed, so this engine serves without sharing its KV cache: %s", check, detail)
        failed = FailedCheck(
            _fit(self._engine, NAME_CHARS_MAX), _fit(check, NAME_CHARS_MAX), _fit(detail, TEXT_CHARS_MAX)
        )
        name = _fit(f"{self._engine} (not sharing: {check})", NAME_CHARS_MAX)
        frame = CODEC.encode(Attach(ENGINE_PROTOCOL_MIN, ENGINE_PROTOCOL_MAX, name, os.getpid(), failed), 1)
        threading.Thread(target=_report, args=(self._path, frame, withdrawn), name="p2pkv-notice", daemon=True).start()

    def clear(self) -> None:
        """Withdraw the notice, because the engine shares again."""
        with self._lock:
            self.check = ""
            self._withdrawn.set()

    def close(self) -> None:
        """Withdraw the notice from the agent, and ignore later failures."""
        with self._lock:
            self._closed = True
            self._withdrawn.set()


def _fit(text: str, chars_max: int) -> str:
    """Truncate text for a message field, and replace what UTF-8 cannot encode, such as undecodable bytes of a path."""
    return text[:chars_max].encode(errors="replace").decode()


def _report(path: str | None, frame: bytes, withdrawn: threading.Event) -> None:
    """Keep a connection to the agent that starts with ``frame``, until ``withdrawn`` is set."""
    while not withdrawn.is_set():
        # The agent may be absent or restarting. The engine's log and metrics have the notice in any case.
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
            sock.settimeout(POLL_S)
            sock.connect(path or find_socket())
            sock.sendall(frame, socket.MSG_NOSIGNAL)
            while not withdrawn.is_set():
                with contextlib.suppress(TimeoutError):
                    if not sock.recv(4096):  # a plain recv discards the arena's descriptors that come with READY
                        break
            sock.shutdown(socket.SHUT_RDWR)  # a forked worker may hold a copy of the socket
        withdrawn.wait(POLL_S)
