"""Reports a shortage of file descriptors in the client's process as an error that engines survive."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Iterator

from p2pkv.errors import AgentUnavailable


class OutOfDescriptors(AgentUnavailable):
    """The client cannot use the agent, because its own process cannot open another file."""

    def __init__(self, message: str = "this process is out of file descriptors") -> None:
        super().__init__(message, hint="Raise its limit on open files (ulimit -n), or the host's (fs.file-max).")


@contextlib.contextmanager
def opening_descriptors() -> Iterator[None]:
    """Convert the OSError of a shortage to :class:`OutOfDescriptors`."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise OutOfDescriptors from error
        raise


def receive_descriptors(sock: socket.socket, bytes_max: int, fds_max: int) -> tuple[bytes, list[int]]:
    """Receive bytes and the descriptors that were sent with them, which the caller must close.

    Raises:
        AgentUnavailable: the kernel discarded descriptors.
    """
    received, fds, flags, _ = socket.recv_fds(sock, bytes_max, fds_max)
    if not flags & socket.MSG_CTRUNC:
        return received, fds
    try:
        with opening_descriptors():
            fds.append(os.dup(sock.fileno()))  # the flag does not give the cause
    finally:
        for fd in fds:
            os.close(fd)
    hint = "Check this process's limit on open files (ulimit -n), and its SELinux or AppArmor policy."
    raise AgentUnavailable("this process could not receive the agent's file descriptors", hint=hint)
