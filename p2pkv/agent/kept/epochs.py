"""Records in the state directory which of a node's epochs have used the keeper.

An agent of any release that starts without a keeper removes a mark from the identity file. A start with the same keeper
changes neither that mark nor this module's file, so it may be killed at any moment.
"""

from __future__ import annotations

import contextlib
import logging
import os
from typing import Final

import msgspec

from p2pkv.atomic_files import replace_file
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


def kept_since(identity: Identity, keeper: str) -> int:
    """Return the epoch since which every start has used this keeper. If that is the current one, save it."""
    if identity.directory is None:
        return identity.epoch
    path = identity.directory / FILE
    with contextlib.suppress(OSError, ValueError, RecursionError, msgspec.MsgspecError), open(path, "rb") as file:
        saved = msgspec.json.decode(file.read(BYTES_MAX), type=_File)
        is_own = saved.format == FORMAT and saved.node == str(identity.node)
        same_keeper = os.path.realpath(saved.keeper) == os.path.realpath(keeper)  # /var/run is a link to /run
        if identity.kept and is_own and same_keeper:
            return saved.first
    content = msgspec.json.encode(_File(FORMAT, str(identity.node), keeper, identity.epoch))
    try:  # no fsync: the memory does not survive a power failure either
        identity.mark_kept(False)
        replace_file(path, content, sync=None)
        identity.mark_kept(True)
    except OSError as error:
        log.warning("cannot write %s, so the next start will be a cold start: %s", path, error)
    return identity.epoch
