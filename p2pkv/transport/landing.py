"""The local store and the cell, as a fetch sees them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

import msgspec

from p2pkv.transport.base import Slot, Transport
from p2pkv.transport.plan import Source
from p2pkv.types import Status


class Fetched(msgspec.Struct, frozen=True):
    """What became of some of the asked hashes, by their positions. OK: the blocks are in the local store now;
    ``placed``: and in their places."""

    positions: Sequence[int]
    status: Status
    placed: bool
    own: bool = False  # they came from this node's own disk


P = TypeVar("P", bound=Slot)


class Landing(Protocol[P]):
    """The local store as the fetcher sees it. All calls return at once."""

    def block_bytes(self, namespace: int) -> int:
        """Of each of a namespace's blocks; 0: the namespace is not known here."""
        ...

    def reserve_all(self, namespace: int, keys: Sequence[bytes]) -> tuple[list[P], bytes]:
        """Slots to write into, and a status per key: OK where there is a slot, EXISTS when the block is here, BUSY when
        it is being written, NO_SPACE."""
        ...

    def publish(self) -> None:
        """Tell the cell of what has changed: blocks were committed by those who proved them, or slots given up."""
        ...

    def abort(self, slot: P) -> None: ...
    def quarantine(self, slot: P, token: tuple[str, int]) -> None: ...


HoldersOf = Callable[[int, Sequence[bytes]], Sequence[Sequence[Source]]]
"""(namespace, hashes) -> per hash where live peers have it, ourselves excluded; the local index's word."""

PickTransport = Callable[[Source], Transport]
"""The transport to pull from a source with, now."""

OnFetched = Callable[[Fetched], None]
"""Called with what is settled, as it is settled; each of the asked hashes once."""
