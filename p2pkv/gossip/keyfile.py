"""The cell's keys in a file: read, watched, and changed in one step.

The file may be a mounted Secret, which Kubernetes replaces by moving a link: what counts is where the path leads to.
"""

from __future__ import annotations

import errno
import logging
import os
import stat
import tempfile
from pathlib import Path

from p2pkv.config import decode
from p2pkv.errors import ConfigError
from p2pkv.gossip.keyring import KEY_BYTES, Keyring, parse, text_of

BYTES_MAX = 65_536
ACCESS_LIST = "system.posix_acl_access"
"""Where the kernel keeps what setfacl has set."""
SECRET_HINT = "In a Secret, the file's text goes under `stringData`, or encoded once more under `data`."
HINTS = {
    errno.EPERM: "It belongs to another user, and stays theirs: do this as root.",
    errno.EACCES: "Do this as root, or as the user whose directory it is in.",
    errno.EROFS: "A Secret that is mounted here is changed with kubectl.",
    errno.EBUSY: "The file is a mount of its own: change it outside of this container, and mount its directory.",
}

log = logging.getLogger("p2pkv.gossip")


def read(path: str | Path) -> Keyring:
    """The keyring in a file; ``-`` is standard input.

    Raises:
        ConfigError: it cannot be read, or is no key file.
    """
    try:
        with open(0 if str(path) == "-" else path, "rb", closefd=str(path) != "-") as file:
            data = file.read(BYTES_MAX + 1)
    except OSError as error:
        hint = "`p2pkv keys generate --file PATH` makes one."
        if isinstance(error, PermissionError):
            hint = f"The user who runs this (uid {os.geteuid()}) must be able to read it, by owner or group."
        raise ConfigError("the key file cannot be read", path=path, reason=error.strerror, hint=hint) from error
    if len(data) > BYTES_MAX:
        raise ConfigError("the key file is too large to be one", path=path, limit=BYTES_MAX)
    try:
        return parse(decode(data, path))
    except ConfigError as error:
        hint = f"{error.hint} {SECRET_HINT}"
        if len(data) == KEY_BYTES:
            hint = f"It is as long as a key's bytes, but keys are kept as text, in base64. {SECRET_HINT}"
        raise ConfigError(error.message, hint=hint, **(error.context | {"path": path})) from error


def write(path: str | Path, keyring: Keyring) -> None:
    """Put a keyring in a file; whoever reads meanwhile sees the old one or the new one.

    A new file is its owner's alone. One that is there keeps owner, group and rights, because the agent that reads it
    may run as another user; of a link it is the target that changes.

    Raises:
        ConfigError: it cannot be written; what was there is there still.
    """
    target = Path(os.path.realpath(path))
    try:
        descriptor, beside = tempfile.mkstemp(prefix=f".{target.name}.", dir=target.parent)  # mode 0600
        try:
            with os.fdopen(descriptor, "w", encoding="ascii") as file:
                file.write(text_of(keyring))
                file.flush()
                _give_rights_of(target, descriptor)
                os.fsync(descriptor)
            os.replace(beside, target)
        except BaseException:
            os.unlink(beside)
            raise
    except OSError as error:
        hint = HINTS.get(error.errno or 0, "")
        raise ConfigError("the key file cannot be written", path=path, reason=error.strerror, hint=hint) from error


def _give_rights_of(target: Path, descriptor: int) -> None:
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


class KeyFile:
    """A key file that is looked at again and again. ``keyring``: the last good one.

    Raises:
        ConfigError: it is not good to begin with.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = path
        self._seen = stamp_of(path)
        self.keyring = read(path)

    def changed(self) -> Keyring | None:
        """The new keyring, where it is another one than at the last call; a bad file is logged, once, and not used."""
        stamp = stamp_of(self.path)
        if stamp == self._seen:
            return None
        self._seen = stamp
        try:
            keyring = read(self.path)
        except ConfigError as error:
            log.error("keys stay as they are: %s", error)
            return None
        if keyring == self.keyring:
            return None
        log.info("keys: %r is now %r", self.keyring, keyring)
        self.keyring = keyring
        return keyring


def stamp_of(path: str | Path) -> tuple[int, ...]:
    """Another one whenever the file may be another one; () while there is none."""
    try:
        found = os.stat(path)
    except OSError:
        return ()
    return found.st_dev, found.st_ino, found.st_mtime_ns, found.st_size
