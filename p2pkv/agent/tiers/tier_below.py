"""The interface that the disk tier and shared storage have in common."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from p2pkv.agent.tiers.demotion import Demotion
from p2pkv.agent.tiers.promotion import TierTransport
from p2pkv.fetch.plan import Source
from p2pkv.index.chain import Chain
from p2pkv.store.backoff import TierHealth
from p2pkv.types import Tier


class TierBelow(Protocol):
    """A storage tier below the arena. Used on the event loop thread."""

    @property
    def tier(self) -> Tier: ...

    @property
    def source(self) -> Source:
        """The tier's name in fetch plans."""
        ...

    @property
    def transport(self) -> TierTransport:
        """Reads blocks into the arena."""
        ...

    @property
    def demotion(self) -> Demotion:
        """Writes blocks from the arena."""
        ...

    @property
    def health(self) -> list[TierHealth]:
        """The error state of each of the tier's devices."""
        ...

    @property
    def paused(self) -> bool:
        """Whether the tier is temporarily out of use after consecutive errors."""
        ...

    def has(self, keys: bytes) -> bytes:
        """Return one flag per packed index key, which is true if this node announces the block in the tier."""
        ...

    def can_read(self, chain: Chain) -> bytes:
        """Return one flag per block that is worth a read. Unlike :meth:`has`, it may include unannounced blocks."""
        ...

    def take_changes(self) -> tuple[Sequence[int], Sequence[int], Sequence[int]]:
        """Return the index keys removed since the last call, the index keys added since the last call, and the
        namespaces of the added keys.

        The namespace list is empty for shared storage, whose blocks do not belong to this node.
        """
        ...

    async def list_blocks(self, namespace: int, limit: int | None = None) -> list[bytes]:
        """Return the hashes of a namespace's blocks. A failure is recorded in :attr:`health`."""
        ...

    async def erase(
        self, namespace: int, keys: Sequence[bytes], *, wait_s: float | None = None, is_listed: bool = False
    ) -> list[bytes]:
        """Delete blocks, including those that are being written, and return the hashes of those that existed.

        A failure is recorded in :attr:`health`.

        Args:
            wait_s: replaces the tier's own limit on the wait for those writes.
            is_listed: whether :meth:`list_blocks` has just returned the blocks, which spares their lookup.
        """
        ...

    def tick(self) -> None:
        """Run the tier's maintenance. Called about once a second."""
        ...
