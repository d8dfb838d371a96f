"""Records in the state directory which of a node's epochs have used the keeper.

Every release increments the epoch at its start. A gap therefore reveals an agent that ran without the keeper, while a
start that merely failed leaves none.
"""

from __future__ import annotations

import contextlib
import logging
import os
from typing import Final

import msgspec

from p2pkv.gossip.identity import Identity

log = logging.getLogger(__name__)

FILE: Final = "keeper.json"
FORMAT: Final = 1
BYTES_MAX: Final = 4_096


class _File(msgspec.Struct):
    format: int
    node: str
    keeper: str
    first: int
    last: int


class KeptEpochs:
    """The unbroken series of epochs with one keeper, from ``first`` to the current one. Creating it saves it."""

    def __init__(self, identity: Identity, keeper: str) -> None:
        self._identity = identity
        self._keeper = keeper
        self.first = identity.epoch
        if identity.directory is not None:
            with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
                with open(identity.directory / FILE, "rb") as file:
                    saved = msgspec.json.decode(file.read(BYTES_MAX), type=_File)
                if saved == _File(FORMAT, str(identity.node), keeper, saved.first, identity.epoch - 1):
                    self.first = saved.first
        self._save()

    def renew(self, beyond: int) -> int:
        """Call :meth:`Identity.renew` without breaking the series."""
        epoch = self._identity.renew(beyond)
        self._save()
        return epoch

    def _save(self) -> None:
        identity = self._identity
        if identity.directory is None:
            return
        path, saved = (
            identity.directory / FILE,
            _File(FORMAT, str(identity.node), self._keeper, self.first, identity.epoch),
        )
        try:  # no fsync: the memory does not survive a power failure either
            (new := path.with_suffix(".new")).write_bytes(msgspec.json.encode(saved))
            os.replace(new, path)
        except OSError as error:
            log.warning("cannot write %s, so the next start will be a cold start: %s", path, error)
