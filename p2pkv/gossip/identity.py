"""The node's persistent identity: a random node id, and an epoch that increases at every start and is never reused.

The node id and the epoch are written to ``<state_dir>/identity.json`` before the epoch is used. The process holds a
lock on the state directory, so two agents cannot run as the same node.

``<state_dir>/machine`` records which machine generated the node id. If the state directory appears on a different
machine, as with a cloned disk image, a new node id is generated. The machine is recorded in a separate file because
earlier releases reject unknown fields in ``identity.json``.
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

from p2pkv import file_checks
from p2pkv.atomic_files import replace_file
from p2pkv.errors import ConfigError
from p2pkv.paths import default_state_dir
from p2pkv.types import NodeId

FILE: Final = "identity.json"
LOCK: Final = "lock"
MACHINE: Final = "machine"
MACHINE_ID: Final = Path("/etc/machine-id")
EPOCH_MAX: Final = (1 << 32) - 1
KEPT_MARK: Final = b"\t"
"""Ends the identity file while every start has had a keeper. Earlier releases accept it, and drop it at startup."""

log = logging.getLogger("p2pkv.agent")


class _Saved(msgspec.Struct, forbid_unknown_fields=True):
    node: Annotated[str, Meta(pattern="^(?!0+$)[0-9a-f]{1,16}$")]
    epoch: Annotated[int, Meta(ge=0, le=EPOCH_MAX)]


class Identity:
    """A node's identity, consisting of its node id and an epoch that increases at every start. Holds a lock on the
    state directory until :meth:`close` is called.
    """

    def __init__(self, node: NodeId, epoch: int, directory: Path | None = None, lock_fd: int = -1) -> None:
        self.node = node
        self.epoch = epoch
        self.directory = directory
        """The locked state directory, or None if the identity is not persisted."""
        self.kept = False
        """Whether every start since :meth:`mark_kept` has had a keeper."""
        self._lock_fd = lock_fd

    @classmethod
    def load(cls, state_dir: str, *, with_keeper: bool = False) -> Identity:
        """Load or create the node's identity (node id and epoch) in a state directory, and increment the epoch.

        An empty ``state_dir`` selects the default directory. If ``state_dir`` is ":memory:", nothing is persisted.

        Raises:
            ConfigError: the directory is not writable, or another agent is using it.
        """
        if (directory := _directory(state_dir)) is None:
            if not state_dir:
                log.warning(
                    "the default state directory %s is not writable, so this node gets a new id at every start. "
                    "Set state_dir to keep its id",
                    default_state_dir(),
                )
            return cls(_new_node(), 1)
        with _as_config_error(directory), contextlib.ExitStack() as undo:
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            lock_fd = os.open(directory / LOCK, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
            undo.callback(os.close, lock_fd)
            fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            node, epoch = _next_identity(directory)
            machine, saved_machine = _machine_hash(), _read(directory / MACHINE)
            if machine and saved_machine and machine != saved_machine:
                log.info("state directory %s was copied from another machine; generating a new node id", directory)
                node, epoch = _new_node(), 1
            identity = cls(node, epoch, directory, lock_fd)
            identity.kept = with_keeper and epoch > 1 and (directory / FILE).read_bytes().endswith(KEPT_MARK)
            identity._write()
            # Written last: a crash before this point costs one more new id, but never duplicates one.
            if machine and machine != saved_machine:
                replace_file(directory / MACHINE, machine, sync=os.fsync)
            undo.pop_all()
        return identity

    @classmethod
    def check(cls, state_dir: str, *, running: bool = False) -> Path | None:
        """Check that the node's identity could be loaded from the state directory, without changing any file. Return
        the directory, or None if the identity would not be persisted.

        Args:
            running: True if the agent is already running. The check that no other process has locked the directory is
                then skipped.

        Raises:
            ConfigError: the directory is not writable, or another agent is using it.
        """
        if (directory := _directory(state_dir)) is None:
            return None
        with _as_config_error(directory):
            _check_writable(directory)
            with contextlib.suppress(FileNotFoundError):
                (directory / FILE).read_bytes()
            if not running and file_checks.exists(directory / LOCK):
                with open(directory / LOCK, "rb") as lock:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return directory

    def renew(self, beyond: int) -> int:
        """Advance this node's epoch past ``beyond``, which is the highest epoch that peers have seen for this node.
        Persist the new epoch and return it.

        Raises:
            ConfigError: the identity file cannot be written, or the epoch would overflow.
        """
        if beyond >= EPOCH_MAX:
            hint = "Delete the agent's state_dir so that it joins with a new node id."
            raise ConfigError("this node's epoch counter has reached its maximum", hint=hint)
        self.epoch = max(self.epoch, beyond) + 1
        if self.directory is not None:
            with _as_config_error(self.directory):
                self._write()
        return self.epoch

    def mark_kept(self, kept: bool) -> None:
        """Save :attr:`kept` in the state directory. Raises OSError."""
        if kept != self.kept:
            self.kept = kept
            self._write()

    def _write(self) -> None:
        assert self.directory is not None
        content = msgspec.json.encode(_Saved(str(self.node), self.epoch)) + KEPT_MARK * self.kept
        replace_file(self.directory / FILE, content, sync=os.fsync)

    def close(self) -> None:
        """Release the lock on the state directory."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1


def _directory(state_dir: str) -> Path | None:
    """Return the path of the state directory, using the default path if ``state_dir`` is empty. Return None if
    ``state_dir`` is ":memory:", or if the default directory is not writable, as is common in containers.
    """
    if state_dir:
        return None if state_dir == ":memory:" else Path(state_dir)
    try:
        _check_writable(directory := Path(default_state_dir()))
    except OSError:
        return None
    return directory


def _check_writable(directory: Path) -> None:
    """Create a temporary file in the directory or its nearest existing parent, to detect full or read-only disks."""
    while not file_checks.exists(directory):
        directory = directory.parent
    tempfile.TemporaryFile(dir=directory).close()


def _new_node() -> NodeId:
    return NodeId(secrets.randbits(63) | 1)


def _machine_hash() -> bytes:
    """Return a hash of ``/etc/machine-id``, or empty bytes if the machine has no id, as in most containers."""
    machine_id = _read(MACHINE_ID)
    return machine_id and hashlib.sha256(b"p2pkv " + machine_id).hexdigest().encode()  # the id itself is confidential


def _read(path: Path) -> bytes:
    """Return a file's contents without surrounding whitespace, or empty bytes if it cannot be read."""
    try:
        return path.read_bytes().strip()
    except OSError:
        return b""


def _next_identity(directory: Path) -> tuple[NodeId, int]:
    """Return the node id that is saved in the state directory, together with the saved epoch plus one. If the identity
    file is missing or corrupt, return a new node id and epoch 1.
    """
    path = directory / FILE
    try:
        saved = msgspec.json.decode(path.read_bytes(), type=_Saved)
    except FileNotFoundError:
        return _new_node(), 1
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        log.warning("identity file %s is corrupt; generating a new node id", path)
        return _new_node(), 1
    return NodeId(int(saved.node, 16)), saved.epoch + 1


@contextlib.contextmanager
def _as_config_error(directory: Path) -> Iterator[None]:
    """Convert OS errors on the state directory to ConfigError with a hint."""
    try:
        yield
    except BlockingIOError as error:
        hint = "Give each agent on this host its own state_dir."
        raise ConfigError("another agent uses this state directory", path=directory, hint=hint) from error
    except OSError as error:
        hint = 'Set state_dir to a directory that this user can write, or to ":memory:".'
        raise ConfigError(
            "cannot write the state directory", path=directory, reason=error.strerror, hint=hint
        ) from error
