"""Reads, watches and atomically replaces the file that holds the cluster's shared encryption keys.

The file may be a mounted Kubernetes Secret. Kubernetes updates a Secret by swapping a symlink, so symlinks are always
followed.
"""

from __future__ import annotations

import errno
import logging
import os
import stat
import tempfile
from collections.abc import Callable
from pathlib import Path

from p2pkv.config import decode
from p2pkv.errors import ConfigError
from p2pkv.gossip.auth.keyring import KEY_BYTES, Keyring, parse, text_of
from p2pkv.gossip.auth.watched import Watched

BYTES_MAX = 65_536
ACCESS_LIST = "system.posix_acl_access"
"""The extended attribute that holds a file's POSIX ACL."""
SECRET_HINT = "In a Kubernetes Secret, put the file's text under `stringData`, or base64-encode it again under `data`."
HINTS = {
    errno.EPERM: "The key file belongs to another user. Run this command as root to preserve its owner.",
    errno.EACCES: "Run this command as root, or as the owner of the key file's directory.",
    errno.EROFS: "If the key file is a mounted Secret, change it with kubectl.",
    errno.EBUSY: "The key file is a mount point. Change it outside this container, and mount its directory instead.",
}

log = logging.getLogger("p2pkv.gossip")


def read(path: str | Path) -> Keyring:
    """Read a keyring from a key file, or from standard input if the path is ``-``.

    Raises:
        ConfigError: the file cannot be read or is not a valid key file.
    """
    try:
        with open(0 if str(path) == "-" else path, "rb", closefd=str(path) != "-") as file:
            data = file.read(BYTES_MAX + 1)
    except OSError as error:
        hint = "Create a key file with `p2pkv keys generate --file PATH`."
        if isinstance(error, PermissionError):
            hint = f"Make the key file readable by the current user (uid {os.geteuid()}), through its owner or group."
        raise ConfigError("the cell key file cannot be read", path=path, reason=error.strerror, hint=hint) from error
    if len(data) > BYTES_MAX:
        raise ConfigError("the cell key file is too large", path=path, limit=BYTES_MAX)
    try:
        return parse(decode(data, path))
    except ConfigError as error:
        hint = f"{error.hint} {SECRET_HINT}"
        if len(data) == KEY_BYTES:
            hint = f"The file has the size of a raw key, but keys must be stored as base64 text. {SECRET_HINT}"
        raise ConfigError(error.message, hint=hint, **(error.context | {"path": path})) from error


def write(path: str | Path, keyring: Keyring) -> None:
    """Write a keyring to a key file atomically: a concurrent reader sees either the old or the new keys.

    A new file gets mode 0600. An existing file keeps its owner, group and permissions, because the agent that reads
    it may run as another user. If the path is a symlink, its target is replaced.

    Raises:
        ConfigError: the file cannot be written. The existing file is unchanged.
    """
    target = Path(os.path.realpath(path))
    try:
        descriptor, temporary = tempfile.mkstemp(prefix=f".{target.name}.", dir=target.parent)  # mode 0600
        try:
            with os.fdopen(descriptor, "w", encoding="ascii") as file:
                file.write(text_of(keyring))
                file.flush()
                _copy_permissions(target, descriptor)
                os.fsync(descriptor)
            os.replace(temporary, target)
        except BaseException:
            os.unlink(temporary)
            raise
    except OSError as error:
        hint = HINTS.get(error.errno or 0, "")
        raise ConfigError("the cell key file cannot be written", path=path, reason=error.strerror, hint=hint) from error


def _copy_permissions(target: Path, descriptor: int) -> None:
    try:
        status = os.stat(target)
    except FileNotFoundError:
        return
    own = os.fstat(descriptor)
    if (own.st_uid, own.st_gid) != (status.st_uid, status.st_gid):
        os.fchown(descriptor, status.st_uid, status.st_gid)
    os.fchmod(descriptor, stat.S_IMODE(status.st_mode))
    if ACCESS_LIST in os.listxattr(target):
        os.setxattr(descriptor, ACCESS_LIST, os.getxattr(target, ACCESS_LIST))


def watch(path: str | Path, on_change: Callable[[Keyring], None]) -> Watched[Keyring]:
    """Read a key file that will be checked for changes. Raises the same errors as :func:`read`."""

    def changed(old: Keyring, new: Keyring) -> None:
        log.info("reloaded the cell keys: changed from %r to %r", old, new)
        on_change(new)

    return Watched("the cell keys", [path], lambda: read(path), changed)
