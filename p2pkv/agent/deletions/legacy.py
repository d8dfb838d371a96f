"""Reads the journal of deletions that an agent of 1.2.0, which had no log, has left in kept memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from p2pkv.agent.kept.adoption import Adoption
from p2pkv.wire.deletions import DeleteBlocks
from p2pkv.wire.fields import Delete

JOURNAL: Final = "deletes"


class Logged(msgspec.Struct, array_like=True, tag=0):
    """A deletion in the journal of 1.2.0."""

    number: int
    request: Delete


class Cursor(msgspec.Struct, array_like=True, tag=1):
    """The first deletion in that journal that a node has missed, or None once it has caught up."""

    node: int
    first: int | None


async def take_over(adoption: Adoption, publish: Callable[[DeleteBlocks], Awaitable[object]]) -> None:
    """Publish the deletions that an agent of 1.2.0 has left in kept memory for its absent peers."""
    if JOURNAL not in adoption.memory.names:
        return
    records = (journal := adoption.journal(JOURNAL, list[Logged | Cursor])).read_or_reset()
    cursors = {each.node: each.first for each in records if isinstance(each, Cursor)}
    first = min((each for each in cursors.values() if each is not None), default=None)
    for each in records:
        if first is not None and isinstance(each, Logged) and each.number >= first:
            await publish(DeleteBlocks(each.request.namespace, each.request.keys))
    journal.replace([])
