"""Finds where KV blocks can be fetched from, using this node's copy of the block index. Makes no network requests.

Only :meth:`KnownHolders.of` shows that another node has a copy. The other methods may include inferred sources, which
are worth a request but prove nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from p2pkv.agent.tiers.announcer import SELF_SLOT
from p2pkv.agent.tiers.handed_over import HandedOver
from p2pkv.agent.tiers.tier_below import TierBelow
from p2pkv.fetch.plan import IN_ARENA, IN_PAGES, IN_SHARED, ON_DISK, Source
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES, index_keys
from p2pkv.index.key_map import RecentKeys
from p2pkv.index.prefix import Holder, Holders, PrefixIndex, is_inferable
from p2pkv.index.runs import combined, flags_of, merged
from p2pkv.ranges import Ranges, equal_runs
from p2pkv.store.dram import DramStore
from p2pkv.types import Tier

Sources = tuple[Source, ...]
Runs = list[tuple[range, Sources]]
"""The indices and the sources of each run of a chain's blocks. See :mod:`p2pkv.index.runs`."""

OWN: Final[dict[int, Sources]] = {each.tier: (each,) for each in (IN_PAGES, ON_DISK)}
"""Maps each local storage tier to the ``Source`` value that tells a fetch to read a KV block from that tier. Only the
GPU (HBM) and disk tiers have entries.
"""

HINTS_MAX: Final = 1 << 18
"""Number of blocks after which the sources from a lookup may be forgotten: forty prompts of 100,000 tokens in 16-token
blocks. At most twice as many are kept, in about 32 MiB.
"""


class KnownHolders:
    """Resolves block hashes to the sources (node and tier) from which the KV blocks can be fetched.

    A fetch may see only a part of a prompt, without the announced key that implies its blocks. The sources that a
    lookup inferred for the whole prompt are therefore kept as *hints*.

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
        self._hints: RecentKeys[Sources] = RecentKeys(HINTS_MAX)
        self.handed_over = HandedOver()

    def locate(self, chain: Chain) -> bytes:
        """Return one byte per block of a prompt: 1 if any node holds it, by announcement or by inference.

        Later fetches of any of these blocks can use the inferred sources.
        """
        located = self._locate_in_index(chain)
        if 0 in located and (moved := self.handed_over.sources(chain.keys)):
            return flags_of(combined(equal_runs(located), moved, lambda known, sources: bool(known or sources)))
        return located

    def _locate_in_index(self, chain: Chain) -> bytes:
        if not self.index.sampled_nodes:
            return self.index.contains_any(chain.keys)
        holders = self._holders(chain.namespace, chain.keys)
        for blocks, sources in holders.map_runs(self._sources):
            if sources:
                self._hints.assign(chain.keys[blocks.start * KEY_BYTES : blocks.stop * KEY_BYTES], sources)
        return holders.flags(bool)

    def available(self, chain: Chain) -> bytes:
        """Return the result of :meth:`locate`, with 1 also for the blocks that an earlier lookup has found."""
        located = self.locate(chain)
        if not self._uses_hints or 0 not in located:
            return located
        return flags_of(combined(equal_runs(located), equal_runs(self._hints.has(chain.keys)), max))

    def fetchable(self, namespace: int, hashes: Sequence[bytes]) -> bytes:
        """Return the result of :meth:`available` for blocks that have not been hashed yet."""
        return self.available(Chain.of(namespace, hashes))

    def expect(self, node: int, namespace: int, hashes: Sequence[bytes]) -> None:
        """Let fetches request blocks from a peer that has offered them, although it may not announce them."""
        if self.index.sampled_nodes:
            self._hints.assign(index_keys(namespace, hashes), (Source(node, Tier.DRAM),))

    def forget_hints(self) -> None:
        """Forget the sources from earlier lookups, so that no fetch waits for a peer that has become unreachable."""
        self._hints = RecentKeys(HINTS_MAX)
        self.handed_over = HandedOver()

    def of(self, keys: bytes) -> list[Sources]:
        """Return the announced sources of each index key: this node's GPU pages or disk, peers, and shared storage."""
        return self.index.holders(keys).map(self._sources)

    def peers_holding(self, keys: bytes) -> list[int]:
        """Return the reachable peers that announce any of the index keys, in any tier."""
        nodes = (self.slot_node(slot) for slot in self.index.presence(keys) if slot != SELF_SLOT)
        return [int(node) for node in nodes if node is not None]

    def copies_on_peers(self, namespace: int, hashes: Sequence[bytes]) -> dict[int, list[bytes]]:
        """Return the blocks that each reachable peer announces in a tier of its own, which excludes shared storage."""
        keys = index_keys(namespace, hashes)
        copies = {}
        for slot in self.index.presence(keys):
            node = self.slot_node(slot)
            if slot == SELF_SLOT or node is None:
                continue
            tiers = zip(hashes, self.index.tiers(slot, keys), strict=True)
            held = [block for block, tier in tiers if tier not in (Tier.GONE, Tier.SHARED)]
            if held:
                copies[int(node)] = held
        return copies

    def inferred(self, namespace: int, keys: bytes) -> Runs:
        """Return the announced and the inferred sources for the index keys of a prompt."""
        return merged(self._holders(namespace, keys).map_runs(self._sources))

    def sources(self, chain: Chain) -> Runs:
        """Return all sources from which the blocks can be fetched into the arena."""
        return self._with_lower_copies(chain, self._candidates(chain))

    def own_sources(self, chain: Chain) -> Runs:
        """Return the local tiers from which the blocks can be copied into the arena."""
        tiers = equal_runs(self.index.tiers(SELF_SLOT, chain.keys))
        return self._with_lower_copies(chain, merged((blocks, OWN.get(tier, ())) for blocks, tier in tiers))

    def nearest(self, chain: Chain, local: bytes | None = None) -> Runs:
        """Return the arena as the only source of the blocks that it has, and all known sources of the others.

        Args:
            local: a byte per block that is 1 if the arena has it, if the caller has just checked.
        """
        local = self._store.present(chain.namespace, chain.hashes) if local is None else local
        return combined(self._candidates(chain), equal_runs(local), lambda known, here: (IN_ARENA,) if here else known)

    @property
    def _uses_hints(self) -> bool:
        return bool(self.index.sampled_nodes and self._hints)

    def _holders(self, namespace: int, keys: bytes) -> Holders:
        return self.index.holders(keys, infer=is_inferable(self._store.layout(namespace)))

    def _candidates(self, chain: Chain) -> Runs:
        """Return the result of :meth:`inferred`, with the hints for blocks that have no source."""
        runs = self.inferred(chain.namespace, chain.keys)
        if moved := self.handed_over.sources(chain.keys):
            runs = combined(runs, moved, lambda known, new: tuple(dict.fromkeys(known + new)))
        if not self._uses_hints:
            return runs
        return combined(runs, self._hints.runs(chain.keys), lambda known, hinted: known or hinted or ())

    def _with_lower_copies(self, chain: Chain, runs: Runs) -> Runs:
        """Add the fastest copy on disk or in shared storage of the blocks that the index lists in this node's arena.

        The index records only a node's fastest tier. The slower copy is needed if a concurrent fetch has evicted the
        block since the index was updated.
        """
        if not self._below or Tier.DRAM not in (tiers := self.index.tiers(SELF_SLOT, chain.keys)):
            return runs
        listed = Ranges.where(tiers, Tier.DRAM)
        for each in self._below:
            copied = listed & Ranges.where(bytes(each.can_read(chain)))
            runs = combined(runs, equal_runs(copied.flags(len(tiers))), partial(_with_source, each.source))
            listed -= copied
        return runs

    def _sources(self, holders: Sequence[Holder]) -> Sources:
        peers: list[Source] = []
        own: Sources = ()
        shared = False
        for slot, tier in holders:
            if tier is Tier.SHARED:
                shared = self._shared
            elif slot == SELF_SLOT:
                own = OWN.get(tier, own)
            elif (node := self.slot_node(slot)) is not None:
                peers.append(Source(int(node), tier))
        return (*peers, *own, IN_SHARED) if shared else (*peers, *own)


def _with_source(source: Source, known: Sources, has_copy: int) -> Sources:
    return (*known, source) if has_copy and source not in known else known
