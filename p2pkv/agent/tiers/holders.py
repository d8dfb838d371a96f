"""Finds where KV blocks can be fetched from, using this node's copy of the block index. Makes no network requests.

Only :meth:`KnownHolders.of` shows that another node has a copy. The other methods may include inferred sources, which
are worth a request but prove nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import compress, repeat
from typing import Final

from p2pkv.agent.tiers.local_blocks import SELF_SLOT, TierBelow
from p2pkv.fetch.plan import IN_ARENA, IN_PAGES, IN_SHARED, ON_DISK, Source
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.index.prefix import Holder, PrefixIndex, is_inferable
from p2pkv.store.dram import DramStore
from p2pkv.types import Tier

OWN: Final[dict[int, list[Source]]] = {each.tier: [each] for each in (IN_PAGES, ON_DISK)}
"""Maps each local storage tier to the ``Source`` value that tells a fetch to read a KV block from that tier. Only the
GPU (HBM) and disk tiers have entries.
"""

HINTS_MAX: Final = 1 << 18
"""Number of blocks after which the sources from a lookup may be forgotten: forty prompts of 100,000 tokens in 16-token
blocks. At most twice as many are kept, in about 40 MiB.
"""


class SourceHints:
    """The sources of recently requested blocks that their holders do not announce.

    A fetch sees a prompt in batches, which may lack the announced key that implies their blocks. It uses the sources
    that the lookup found for the whole prompt instead.
    """

    def __init__(self) -> None:
        self._recent: dict[int, list[Source]] = {}
        self._older: dict[int, list[Source]] = {}

    def __bool__(self) -> bool:
        return bool(self._recent or self._older)

    def add(self, hints: Iterable[tuple[int, list[Source]]]) -> None:
        """Record the sources of blocks, given by index key."""
        if len(self._recent) >= HINTS_MAX:
            self._recent, self._older = {}, self._recent
        self._recent.update(hints)

    def get(self, key: int) -> list[Source] | None:
        """Return the recorded sources of a block, if any."""
        return self._recent.get(key) or self._older.get(key)


class KnownHolders:
    """Resolves block hashes to the sources (node and tier) from which the KV blocks can be fetched.

    Args:
        slot_node: a function that maps a node's slot number in the block index to its node ID. The function returns
            None if the node is unreachable or unknown.
        below: this node's lower storage tiers (disk and shared storage), fastest first.
    """

    def __init__(
        self,
        index: PrefixIndex,
        store: DramStore,
        slot_node: Callable[[int], int | None],
        below: Sequence[TierBelow] = (),
    ) -> None:
        self.index = index
        self._store = store
        self.slot_node = slot_node
        self._below = below
        self._shared = any(each.tier is Tier.SHARED for each in below)
        self._hints = SourceHints()

    def locate(self, chain: Chain) -> bytes:
        """Return one byte per block of a prompt: 1 if any node holds it, by announcement or by inference.

        Later fetches of any of these blocks can use the inferred sources.
        """
        namespace, keys = chain.namespace, chain.keys
        if not self.index.sampled_nodes:
            return self.index.contains_any(keys)
        holders = self.index.holders(keys, infer=is_inferable(self._store.layout(namespace)))
        found = holders.map(self._sources)
        self._hints.add(compress(zip(unpack_keys(keys), found, strict=True), found))
        return bytes(holders.map(bool))

    def fetchable(self, namespace: int, hashes: Sequence[bytes]) -> bytes:
        """Return the result of :meth:`locate`, with 1 also for the blocks that an earlier lookup has found."""
        located = self.locate(chain := Chain.of(namespace, hashes))
        if not self._uses_hints or 0 not in located:
            return located
        keys = chain.unpacked
        return bytes(bool(known or self._hints.get(key)) for known, key in zip(located, keys, strict=True))

    def expect(self, node: int, namespace: int, hashes: Sequence[bytes]) -> None:
        """Let fetches request blocks from a peer that has offered them, although it may not announce them."""
        if self.index.sampled_nodes:
            self._hints.add(zip(unpack_keys(index_keys(namespace, hashes)), repeat([Source(node, Tier.DRAM)])))

    def forget_hints(self) -> None:
        """Forget the sources from earlier lookups, so that no fetch waits for a peer that has become unreachable."""
        self._hints = SourceHints()

    def inferred(self, namespace: int, keys: bytes) -> list[list[Source]]:
        """Return the result of :meth:`of` for the index keys of a prompt, with the inferred sources added."""
        return self.index.holders(keys, infer=is_inferable(self._store.layout(namespace))).map(self._sources)

    @property
    def _uses_hints(self) -> bool:
        return bool(self.index.sampled_nodes and self._hints)

    def _candidates(self, namespace: int, keys: bytes) -> list[list[Source]]:
        """Return the result of :meth:`inferred`, with the sources from earlier lookups for blocks that have none."""
        sources = self.inferred(namespace, keys)
        if not self._uses_hints:
            return sources
        return [known or self._hints.get(key) or known for known, key in zip(sources, unpack_keys(keys), strict=True)]

    def for_fetch(self, namespace: int, hashes: Sequence[bytes]) -> list[list[Source]]:
        """Return, for each block hash, all sources from which the KV block can be fetched.

        The sources are this node's GPU pages or disk, live peers, and shared storage. Unlike :meth:`of`, this
        method also returns the disk or shared storage copy of a block that the block index lists in this node's DRAM.
        The block may have been evicted from DRAM since the index was updated.
        """
        keys = index_keys(namespace, hashes)
        return self._with_lower_copies(keys, self._candidates(namespace, keys))

    def own(self, namespace: int, hashes: Sequence[bytes]) -> list[list[Source]]:
        """Return, for each block hash, the local storage tiers from which the block can be copied into the arena."""
        keys = index_keys(namespace, hashes)
        return self._with_lower_copies(keys, [OWN.get(tier, []) for tier in self.index.tiers(SELF_SLOT, keys)])

    def _with_lower_copies(self, keys: bytes, sources: list[list[Source]]) -> list[list[Source]]:
        """Extend each KV block's list of sources with the block's copy on disk or in shared storage, if a copy exists.

        Only blocks that the block index lists in this node's DRAM are affected. The index records only a node's fastest
        tier, so it omits the slower copies of those blocks. A slower copy is needed if a concurrent fetch has evicted
        the block from DRAM since the index was updated.
        """
        if not self._below or Tier.DRAM not in (tiers := self.index.tiers(SELF_SLOT, keys)):
            return sources
        lower: dict[int, Source] = {}
        for each in reversed(self._below):
            source = ON_DISK if each.tier is Tier.SSD else IN_SHARED
            lower |= {i: source for i, there in enumerate(each.has(keys)) if there and tiers[i] == Tier.DRAM}
        return [
            [*known, lower[i]] if i in lower and lower[i] not in known else known for i, known in enumerate(sources)
        ]

    def of(self, keys: bytes) -> list[list[Source]]:
        """Return the announced sources of each KV block: this node's GPU pages or disk, live peers, and shared storage.

        ``keys`` holds the blocks' 8-byte index keys, concatenated.
        """
        return self.index.holders(keys).map(self._sources)

    def _sources(self, holders: Sequence[Holder]) -> list[Source]:
        sources: list[Source] = []
        own: list[Source] = []
        shared = False
        for slot, tier in holders:
            if tier is Tier.SHARED:
                shared = self._shared
            elif slot == SELF_SLOT:
                own = OWN.get(tier, own)
            elif (node := self.slot_node(slot)) is not None:
                sources.append(Source(int(node), tier))
        return [*sources, *own, IN_SHARED] if shared else sources + own

    def anywhere(self, chain: Chain) -> list[list[Source]]:
        """Return the sources of each block hash. For a block in the local arena, the arena is the only source returned.
        For any other block, all known sources are returned.
        """
        local = self._store.present(chain.namespace, chain.hashes)
        there = self._candidates(chain.namespace, chain.keys)
        arena_only = [IN_ARENA]
        return [arena_only if is_local else sources for is_local, sources in zip(local, there, strict=True)]
