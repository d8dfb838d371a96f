"""Default locations of the Unix socket through which engines reach their agent, and of the agent's state directory.

This module is separate from :mod:`p2pkv.config` because engines need the socket path but none of the settings.

An agent listens at the first location that it can use. An engine searches all locations, because it often runs in a
different environment than its agent: as another user, or without ``XDG_RUNTIME_DIR``.
"""

from __future__ import annotations

import os
import stat

SYSTEM = "/run/p2pkv"
"""Socket directory of a system-wide agent, run as root or as a service with ``RuntimeDirectory=p2pkv``."""
SOCKET_PATH_BYTES_MAX = 107
"""Maximum length of a Unix socket path: ``sun_path`` holds 108 bytes, including the terminating NUL."""


def default_socket_path() -> str:
    """Return the default socket path for an agent with this process's user and environment."""
    if path := _path_from_environment():
        return path
    if runtime := os.environ.get("XDG_RUNTIME_DIR"):
        return f"{runtime}/p2pkv/agent.sock"
    if os.geteuid() == 0 or os.access(SYSTEM, os.W_OK | os.X_OK):
        return f"{SYSTEM}/agent.sock"
    return f"{os.environ.get('TMPDIR', '/tmp')}/p2pkv-{os.geteuid()}/agent.sock"


def find_socket() -> str:
    """Return the socket path of a running agent, or :func:`default_socket_path` if none is found."""
    if path := _path_from_environment():
        return path
    existing = [path for path in _candidates() if is_socket(path)]
    if len(existing) > 1:  # one of them may be left over from an agent that was killed
        existing = [path for path in existing if _is_listening(path)] or existing
    return existing[0] if existing else default_socket_path()


def _path_from_environment() -> str:
    """Return the socket path set in ``P2PKV_SOCKET`` or ``P2PKV_ENGINE_SOCKET``, or "" if neither is set."""
    return os.path.expanduser(os.environ.get("P2PKV_SOCKET") or os.environ.get("P2PKV_ENGINE_SOCKET") or "")


def _candidates() -> list[str]:
    """Return all default socket paths in search order: this user's first, then the system-wide one."""
    user = os.geteuid()
    runtime = [os.environ.get("XDG_RUNTIME_DIR"), f"/run/user/{user}"]
    temporary = [os.environ.get("TMPDIR"), "/tmp"]
    directories = [f"{place}/p2pkv" for place in runtime if place]
    # Check the owner: any user could create this directory and would then receive this user's blocks.
    directories += [place for each in temporary if each and _is_own(place := f"{each}/p2pkv-{user}")]
    return [f"{directory}/agent.sock" for directory in dict.fromkeys([*directories, SYSTEM])]


def _is_own(directory: str) -> bool:
    try:
        return os.lstat(directory).st_uid == os.geteuid()
    except OSError:
        return False


def is_socket(path: str) -> bool:
    """Return whether a path is a socket that this process can see."""
    try:
        return stat.S_ISSOCK(os.stat(path).st_mode)
    except OSError:
        return False


def _is_listening(path: str) -> bool:
    import socket

    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
            probe.connect(path)
    except BlockingIOError:
        return True  # the listen backlog is full
    except OSError:
        return False
    return True


def default_state_dir() -> str:
    """Return the default directory in which an agent stores its identity (node ID and epoch)."""
    if state := os.environ.get("XDG_STATE_HOME"):
        return f"{state}/p2pkv"
    home = os.path.expanduser("~")
    if os.geteuid() == 0 or home == "~":  # a container's user may have no home
        return "/var/lib/p2pkv"
    return f"{home}/.local/state/p2pkv"
