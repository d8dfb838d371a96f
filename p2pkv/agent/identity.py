"""Who this node is across restarts: a node id drawn once, and an epoch that grows at every start and is never reused.

Kept in ``<state_dir>/identity.json``, written before the epoch is used, under a lock that lasts as long as the process:
two agents can never run as the same node. ``<state_dir>/machine`` says where it was drawn, so that machines made from
one disk image become different nodes. It is a file of its own because earlier releases refuse unknown fields.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import logging
import os
import secrets
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.errors import ConfigError
from p2pkv.paths import default_state_dir
from p2pkv.types import NodeId

FILE: Final = "identity.json"
LOCK: Final = "lock"
MACHINE: Final = "machine"
MACHINE_ID: Final = Path("/etc/machine-id")
EPOCH_MAX: Final = (1 << 32) - 1

log = logging.getLogger("p2pkv.agent")


class _Saved(msgspec.Struct, forbid_unknown_fields=True):
    node: Annotated[str, Meta(pattern="^(?!0+$)[0-9a-f]{1,16}$")]
    epoch: Annotated[int, Meta(ge=0, le=EPOCH_MAX)]


class Identity:
    """A node id and an epoch; holds the lock on its directory until closed."""

    def __init__(self, node: NodeId, epoch: int, directory: Path | None = None, lock_fd: int = -1) -> None:
        self.node = node
        self.epoch = epoch
        self.directory = directory
        """Its own, and locked; None: it leaves no trace."""
        self._lock_fd = lock_fd

    @classmethod
    def load(cls, state_dir: str) -> Identity:
        """Take up the identity kept in a directory ("" = the default one, ":memory:" = none), with the next epoch.

        Raises:
            ConfigError: the directory cannot be written, or is in use by another agent.
        """
        if (directory := _directory(state_dir)) is None:
            if not state_dir:
                log.warning(
                    "%s cannot be written: this node is a new one at each start (state_dir)", default_state_dir()
                )
            return cls(_new_node(), 1)
        with _refusals(directory), contextlib.ExitStack() as undo:
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            lock_fd = os.open(directory / LOCK, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
            undo.callback(os.close, lock_fd)
            fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            node, epoch = _next(directory)
            machine, drawn_on = _machine(), _read(directory / MACHINE)
            if machine and drawn_on and machine != drawn_on:
                log.info("%s was copied from another machine: this node joins as a new one", directory)
                node, epoch = _new_node(), 1
            identity = cls(node, epoch, directory, lock_fd)
            identity._write()
            if (
                machine and machine != drawn_on
            ):  # last: a crash in between costs one more new id, and never makes a twin
                _replace(directory / MACHINE, machine)
            undo.pop_all()
        return identity

    @classmethod
    def check(cls, state_dir: str, *, running: bool = False) -> Path | None:
        """See whether :meth:`load` would work, and change nothing. ``running``: an agent may have the directory.

        Returns the directory, None where nothing would be kept.

        Raises:
            ConfigError: as load does.
        """
        if (directory := _directory(state_dir)) is None:
            return None
        with _refusals(directory):
            _try_to_write(directory)
            with contextlib.suppress(FileNotFoundError):
                (directory / FILE).read_bytes()
            if not running and (directory / LOCK).exists():
                with open(directory / LOCK, "rb") as lock:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return directory

    def renew(self, beyond: int) -> int:
        """Take an epoch later than ``beyond``, which others know of this node, and keep it.

        Raises:
            ConfigError: it cannot be written, or there is none.
        """
        if beyond >= EPOCH_MAX:
            hint = "Delete its state_dir: it then joins as a new one."
            raise ConfigError("no epoch is left for this node", hint=hint)
        self.epoch = max(self.epoch, beyond) + 1
        if self.directory is not None:
            with _refusals(self.directory):
                self._write()
        return self.epoch

    def _write(self) -> None:
        assert self.directory is not None
        _replace(self.directory / FILE, msgspec.json.encode(_Saved(str(self.node), self.epoch)))

    def close(self) -> None:
        """Let another agent have the directory."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1


def _directory(state_dir: str) -> Path | None:
    """None: nothing is kept, as asked for, or since this user has no default one: a container's often has no home."""
    if state_dir:
        return None if state_dir == ":memory:" else Path(state_dir)
    try:
        _try_to_write(directory := Path(default_state_dir()))
    except OSError:
        return None
    return directory


def _try_to_write(directory: Path) -> None:
    """There, or where it would be made: a right says little on a full disk, or on one for reading only."""
    while not directory.exists():
        directory = directory.parent
    tempfile.TemporaryFile(dir=directory).close()


def _new_node() -> NodeId:
    return NodeId(secrets.randbits(63) | 1)


def _machine() -> bytes:
    """What tells this machine from others; empty where it has no id, as in most containers."""
    machine_id = _read(MACHINE_ID)
    return machine_id and hashlib.sha256(b"p2pkv " + machine_id).hexdigest().encode()  # the id itself is confidential


def _read(path: Path) -> bytes:
    """Empty if it cannot be read."""
    try:
        return path.read_bytes().strip()
    except OSError:
        return b""


def _replace(path: Path, content: bytes) -> None:
    temporary = path.with_suffix(".new")
    with open(temporary, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)


def _next(directory: Path) -> tuple[NodeId, int]:
    """The node that a directory keeps, or a new one, with its next epoch."""
    path = directory / FILE
    try:
        saved = msgspec.json.decode(path.read_bytes(), type=_Saved)
    except FileNotFoundError:
        return _new_node(), 1
    except (msgspec.DecodeError, UnicodeDecodeError):
        log.warning("%s is damaged: this node joins as a new one", path)
        return _new_node(), 1
    return NodeId(int(saved.node, 16)), saved.epoch + 1


@contextlib.contextmanager
def _refusals(directory: Path) -> Iterator[None]:
    """What the system refuses, in words."""
    try:
        yield
    except BlockingIOError as error:
        hint = "Give each agent on this host a state_dir of its own."
        raise ConfigError("another agent uses this state directory", path=directory, hint=hint) from error
    except OSError as error:
        hint = 'Set state_dir to a directory of this user, or to ":memory:".'
        raise ConfigError(
            "cannot write the state directory", path=directory, reason=error.strerror, hint=hint
        ) from error
