"""The congestion control that blocks are sent with: the host's, unless that is BBR.

Answers are bursts with pauses between them. BBR takes the late acknowledgement of a burst's last bytes for the link's
speed, and then holds the next answer back for some 50 ms.
"""

from __future__ import annotations

import contextlib
import socket
from typing import Final

INSTEAD: Final = (b"cubic", b"reno")
"""Reno is allowed to every user. At the round trips of a data centre CUBIC behaves like it."""
NAME_BYTES: Final = 16


def avoid_bbr(sock: socket.socket) -> None:
    """Leaves the socket as it is where the kernel allows nothing else."""
    for name in INSTEAD:
        with contextlib.suppress(OSError):
            if sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, NAME_BYTES).startswith(b"bbr"):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name)
