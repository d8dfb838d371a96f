"""Doctor checks for the agent's ports, engine socket, keys, certificates and tokens."""

from __future__ import annotations

import errno
import os
import socket
import stat
from pathlib import Path
from typing import Final

from p2pkv import file_checks
from p2pkv.agent.engine.server import group_id, set_permissions
from p2pkv.agent.engine.tenants import Tenants
from p2pkv.agent.http import auth
from p2pkv.cli.checks.base import Check, fail, ok, warn
from p2pkv.config import Engine, Http, Peer, is_loopback
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.tls import Tls
from p2pkv.paths import SOCKET_PATH_BYTES_MAX
from p2pkv.web.tls import HttpTls
from p2pkv.wire.peer import Address

IN_USE: Final = "in use"


def agent_is_listening(path: str) -> bool:
    """Return whether a process is listening on the agent's Unix socket. Also returns True if connecting fails with a
    permission error or a full backlog.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(0.5)
        try:
            probe.connect(path)
        except (PermissionError, BlockingIOError):
            return True
        except OSError:
            return False
    return True


def check_port(host: str, port: int, setting: str, *, running: bool = False, datagrams: bool = False) -> Check:
    """Check that a TCP port can be bound.

    Args:
        running: whether an agent already runs on this host. If true, a port that is in use passes the check.
        datagrams: whether to also check the UDP port with the same number.
    """
    if port == 0:
        return ok(f"{host}: any free port")
    value = format_address(Address(host, port))
    kinds = (socket.SOCK_STREAM, socket.SOCK_DGRAM) if datagrams else (socket.SOCK_STREAM,)
    try:
        for kind in kinds:
            family, _, _, _, address = socket.getaddrinfo(host, port, type=kind, flags=socket.AI_PASSIVE)[0]
            with socket.socket(family, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == socket.SOCK_STREAM)
                probe.bind(address)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            if running:
                return ok(f"{value}: in use; an agent runs here")
            hint = f"Stop the process that listens on it (ss -ltnp), or set {setting}; 0 = any free port."
            return fail(f"{value}: {IN_USE}", hint)
        if error.errno == errno.EADDRNOTAVAIL or isinstance(error, socket.gaierror):
            hint = f"Set {setting.replace('.port', '.host')} to a local address (see `ip address`)."
            return fail(f"{value}: not an address of this host", hint)
        return fail(f"{value}: {error.strerror}", f"Set {setting} to a port above 1023.")
    return ok(f"{value}: free")


def check_tenants(engine: Engine) -> Check:
    """Check that every user in ``engine.tenants`` exists. Raises P2PKVError for an unknown user."""
    Tenants(engine.tenants)
    return ok(", ".join(engine.tenants) or "every engine may use every tenant's cache")


def check_keys(peer: Peer) -> Check:
    """Check that the file with the cluster's shared keys is valid and not accessible to other users. Raises P2PKVError
    if the file cannot be loaded.
    """
    if not peer.keys:
        if is_loopback(peer.host):
            return ok("none: the agent stays on loopback")
        return warn("none: anyone who can reach the peer port can join", "p2pkv keys generate --file PATH")
    ring = keyfile.read(peer.keys)
    mode = Path(peer.keys).stat().st_mode
    if mode & (stat.S_IRWXO | stat.S_IWGRP):
        return warn(f"{peer.keys}: mode {mode & 0o777:04o}", f"chmod o=,g-w {peer.keys}")
    return ok(f"{ring.in_use.id:08x} in use, {len(ring)} installed")


def check_certificates(peer: Peer) -> Check:
    """Check the TLS certificates for peer connections. Raises P2PKVError if they cannot be loaded."""
    return ok("mutual TLS" if Tls.from_settings(peer) else "none: TCP between agents is not encrypted")


def check_http(http: Http) -> Check:
    """Check the HTTP endpoint's certificates and tokens. Raises P2PKVError if they cannot be loaded."""
    tls = "HTTPS" if http.tls_certificate and HttpTls(http) else "HTTP"
    if not http.tokens:
        return ok(f"{tls}; read only: no tokens")
    known = auth.read(http.tokens)
    mode = Path(http.tokens).stat().st_mode
    if mode & (stat.S_IRWXO | stat.S_IWGRP):
        return warn(f"{http.tokens}: mode {mode & 0o777:04o}", f"chmod o=,g-w {http.tokens}")
    if tls == "HTTP" and not is_loopback(http.host):
        return warn("tokens are sent unencrypted", "Set http.tls_certificate and http.tls_key.")
    return ok(f"{tls}; {len(known)} tokens")


def _socket_error(directory: Path, group: int) -> str:
    """Try to create a socket owned by ``group`` in a directory. Return the error message, or "" on success."""
    try:
        within = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        path = f"/proc/self/fd/{within}/.p2pkv-{os.getpid()}"  # the real path might exceed the length limit
        try:
            with socket.socket(socket.AF_UNIX) as probe:
                probe.bind(path)
                try:
                    set_permissions(path, group, 0o600)
                finally:
                    os.unlink(path)
        finally:
            os.close(within)
    except OSError as error:
        return str(error.strerror)
    return ""


def check_socket(path: str, *, running: bool = False, group: str = "") -> Check:
    """Check that the Unix socket for engines can be created at ``path``, and that other users cannot replace it.

    Args:
        running: whether an agent is known to listen on the socket already. If true, only the path length is checked.
        group: the name or GID of the group that must own the socket.
    """
    if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
        return fail(f"{path}: {len(os.fsencode(path))} bytes", f"At most {SOCKET_PATH_BYTES_MAX}: set engine.socket.")
    if running:
        return ok(f"{path}: an agent is listening")
    if agent_is_listening(path):
        return fail(f"{path}: another agent listens there", "Give each agent its own engine.socket.")
    directory = Path(path).parent
    nearest = directory
    while not file_checks.exists(nearest) and nearest != nearest.parent:
        nearest = nearest.parent
    if reason := _socket_error(nearest, group_id(group)):
        return fail(f"{nearest}: {reason}", "Set engine.socket or P2PKV_SOCKET to a path that this user can write.")
    info = nearest.stat()
    if nearest == directory and info.st_mode & stat.S_IWOTH and not info.st_mode & stat.S_ISVTX:
        hint = f"chmod o-w {directory}, or set engine.socket."
        return warn(f"{directory}: any user can replace files in it", hint)
    if file_checks.exists(Path(path)) and not stat.S_ISSOCK(Path(path).stat().st_mode):
        return fail(f"{path}: exists and is not a socket", "Move it away, or set engine.socket.")
    left = "; a stale socket is there and will be replaced" if file_checks.exists(Path(path)) else ""
    return ok(path + left)
