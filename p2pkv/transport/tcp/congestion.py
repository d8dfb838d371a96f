"""Choose the TCP congestion control for sending blocks: the host's default, unless that is BBR.

Responses are bursts separated by pauses. BBR misreads the delayed ACK at the end of a burst as a slow link, and then
delays the next response by about 50 ms.
"""

from __future__ import annotations

import contextlib
import socket
from typing import Final

REPLACEMENTS: Final = (b"cubic", b"reno")
"""Replacements for BBR, in order of preference. Reno needs no privileges and acts like CUBIC at data center RTTs."""
NAME_BYTES: Final = 16


def avoid_bbr(sock: socket.socket) -> None:
    """Switch a socket from BBR to CUBIC or Reno. The socket is left unchanged if the kernel allows neither."""
    for name in REPLACEMENTS:
        with contextlib.suppress(OSError):
            if sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, NAME_BYTES).startswith(b"bbr"):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name)
