"""Explains why a client cannot connect to the agent's socket, and what its user can do."""

from __future__ import annotations

import grp
import os
import stat
from itertools import accumulate
from typing import Final

from p2pkv.errors import AgentUnavailable
from p2pkv.paths import SOCKET_PATH_BYTES_MAX, SYSTEM, is_socket

LOG_HINT: Final = "The agent may be stopping or may have crashed. Check its log."
PATH_HINT: Final = "Set P2PKV_SOCKET, or the client's socket option, to the agent's engine.socket."
VERSION_HINT: Final = "Install the same p2pkv version for the engine and the agent."
STUCK_HINT: Final = "The agent is overloaded or frozen. Check it with `p2pkv status`."
POLICY_HINT: Final = "The file modes allow it. Check ACLs, the SELinux or AppArmor policy, and a container's user IDs."


def explain(path: str, error: OSError) -> AgentUnavailable:
    """Return the error to raise for a failed connection or handshake."""
    message = "no agent listens on the socket"
    if isinstance(error, TimeoutError):
        return AgentUnavailable("the handshake with the agent timed out", socket=path, hint=STUCK_HINT)
    if isinstance(error, PermissionError):
        return AgentUnavailable("this user may not connect to the agent", socket=path, hint=_access_hint(path))
    if isinstance(error, BlockingIOError):
        message, hint = "the agent does not accept its waiting connections", STUCK_HINT
    elif isinstance(error, ConnectionResetError):
        message, hint = "the agent closed the connection during the handshake", LOG_HINT
    elif len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
        hint = f"A socket's path has at most {SOCKET_PATH_BYTES_MAX} bytes. Use a shorter one, such as a symbolic link."
    elif isinstance(error, FileNotFoundError):
        hint = "Start one with `p2pkv agent` or `systemctl start p2pkv`, or set P2PKV_SOCKET."
        if not os.path.isdir(os.path.dirname(path) or "."):
            hint += " In a container, mount the socket's directory."
        if os.path.isdir(SYSTEM) and not os.access(SYSTEM, os.X_OK):
            hint += f" This user may not look for another user's agent in {SYSTEM}."
    elif isinstance(error, ConnectionRefusedError) and is_socket(path):
        hint = (
            "The agent that created it has exited: check its log, and start it again (`p2pkv agent`)."
            " In a container, mount the socket's directory, because each agent creates a new socket."
        )
    else:
        hint = f"The path is not an agent's socket. {PATH_HINT}"
    return AgentUnavailable(message, socket=path, reason=error.strerror or str(error), hint=hint)


def _access_hint(path: str) -> str:
    """Find the first directory or file on the path whose mode excludes this process, and say how to get access."""
    socket, groups = os.path.realpath(path), {os.getegid(), *os.getgroups()}
    for each in accumulate(socket.split("/")[1:], os.path.join, initial="/"):  # pathlib is slow to import
        try:
            status = os.stat(each)
        except OSError:
            break
        if each == socket and not stat.S_ISSOCK(status.st_mode):
            return f"The path is not an agent's socket. {PATH_HINT}"
        needed, own = stat.S_IWOTH if each == socket else stat.S_IXOTH, status.st_uid == os.geteuid()
        if status.st_mode & needed << (6 if own else 3 if status.st_gid in groups else 0):
            continue
        if own:
            return f"The mode of {each} excludes its owner: chmod u+{'w' if each == socket else 'x'} {each}"
        if status.st_mode & needed << 3 and status.st_gid:  # joining root's group would grant too much
            return _group_hint(each, status.st_gid)
        owner = _user_name(status.st_uid)
        settings = "engine.socket_mode: 0660 and an engine.socket_group that this user is in"
        if each == socket:
            return f"Run as the agent's user, {owner}, or restart the agent with {settings}."
        return f"This user may not enter the directory {each}. Run as {owner}, or chmod a+x it and use {settings}."
    return POLICY_HINT


def _group_hint(path: str, gid: int) -> str:
    user, container = _user_name(os.geteuid()), f"In a container, use --group-add {gid} or supplementalGroups."
    try:
        group = grp.getgrgid(gid)
    except KeyError:
        return f"Only members of the group {gid} may use {path}. {container}"
    name = group.gr_name
    if user in group.gr_mem:
        return f"{user} is a member of the group {name}, but this process is not. Log in again, or restart its service."
    join = f"run `usermod -aG {name} {user}`, and log in again"
    return f"Only members of the group {name} may use {path}: {join}. {container}"


def _user_name(uid: int) -> str:
    import pwd  # only errors need it, and the client limits its imports

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
