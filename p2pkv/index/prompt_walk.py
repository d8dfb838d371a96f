"""The order in which every mover takes blocks. This module performs no I/O.

A block is useful only with all blocks before it, in every rank and KV group. A mover therefore takes whole prompts from
their beginnings, with the sibling namespaces interleaved. Wherever it stops, it has moved usable prefixes.

The walk names the blocks that a prompt can have, and the mover skips those that its source lacks. Of a group with a
sliding window or a recurrent state, that leaves the blocks that the engine chose to store.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, repeat
from typing import Final, NamedTuple

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES, index_keys, unpack_keys
from p2pkv.index.key_map import KeyMap
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.siblings import Lane, Siblings, siblings_of
from p2pkv.ranges import Ranges
from p2pkv.types import Layout

PROMPT_BLOCKS_MAX: Final = 1 << 17
"""Number of blocks that the search for a prompt's beginning goes back: two million tokens, in blocks of 16."""
STRIPES_PER_PROMPT: Final = 16
STRIPE_BLOCKS_MIN: Final = 32
"""A mover that stops inside a stripe wastes that stripe, but narrow stripes make many small requests."""


class Part(NamedTuple):
    """Blocks of one namespace, in the order of their prompt."""

    namespace: int
    hashes: Sequence[bytes]


class _Row(NamedTuple):
    """A prompt's blocks in one lane, and the token position at which each ends."""

    lane: Lane
    hashes: Sequence[bytes]
    ends: Sequence[int]


@dataclass(frozen=True, slots=True, eq=False)
class Prompt:
    """The blocks of a prompt that a walk has not yielded before, in all siblings.

    Attributes:
        chain: those of the sibling whose recorded order was followed.
        is_ordered: False for blocks of unknown order, which may belong to several prompts.
    """

    chain: Chain
    is_ordered: bool
    _rows: Sequence[_Row]

    def parts(self) -> list[Part]:
        """Return all blocks, by namespace."""
        return [Part(namespace, row.hashes) for row in self._rows for namespace in row.lane.namespaces]

    def prefix_through(self, find: Callable[[bytes], Ranges]) -> list[Part]:
        """Return all siblings' blocks up to the last one that ``find`` selects, by its index key, in any sibling.

        Of blocks in an unknown order, only the selected ones are returned.
        """
        if not self.is_ordered:
            selected = self.chain.pick(find(self.chain.keys))
            return [Part(selected.namespace, selected.hashes)] if selected else []
        end_token = 0
        for row in self._rows:
            for namespace in row.lane.namespaces:
                start = bisect_right(row.ends, end_token)
                found = find(index_keys(namespace, row.hashes[start:]))
                if found:
                    end_token = row.ends[start + found.stop - 1]
        prefix: list[Part] = []
        for row in self._rows:
            hashes = row.hashes[: bisect_right(row.ends, end_token)]
            if hashes:
                prefix += [Part(namespace, hashes) for namespace in row.lane.namespaces]
        return prefix

    def stripes(self, blocks_max: int, bytes_max: float = math.inf) -> Iterator[list[Part]]:
        """Yield the blocks from the beginning, in stripes that cover the same tokens in every sibling.

        The limits apply to a whole stripe, but it always reaches a position at which all siblings' blocks end.
        """
        lanes = [row.lane for row in self._rows]
        unit_tokens = math.lcm(*(lane.block_tokens for lane in lanes))
        unit_blocks = sum(unit_tokens // lane.block_tokens * len(lane.namespaces) for lane in lanes)
        unit_bytes = sum(unit_tokens // lane.block_tokens * lane.block_bytes for lane in lanes)
        width = unit_tokens * max(1, int(min(blocks_max / unit_blocks, bytes_max / unit_bytes)))
        first_token = min(row.ends[0] for row in self._rows) - 1
        end_token = max(row.ends[-1] for row in self._rows)
        for start in range(first_token - first_token % unit_tokens, end_token, width):
            stripe: list[Part] = []
            for row in self._rows:
                hashes = row.hashes[bisect_right(row.ends, start) : bisect_right(row.ends, start + width)]
                if hashes:
                    stripe += [Part(namespace, hashes) for namespace in row.lane.namespaces]
            if stripe:
                yield stripe


def batches(prompts: Iterable[Prompt], blocks_max: int) -> Iterator[Part]:
    """Yield the stripes of some prompts as parts of about ``blocks_max`` blocks at most. Adjacent parts are merged."""
    namespace = 0
    pending: list[bytes] = []
    for prompt in prompts:
        lengths = [len(part.hashes) for part in prompt.parts()]
        stripe_blocks = blocks_max
        if len(lengths) > 1:
            stripe_blocks = min(blocks_max, max(STRIPE_BLOCKS_MIN, sum(lengths) // STRIPES_PER_PROMPT))
        for stripe in prompt.stripes(stripe_blocks):
            for part in stripe:
                if pending and (part.namespace != namespace or len(pending) + len(part.hashes) > blocks_max):
                    yield Part(namespace, pending)
                    pending = []
                namespace = part.namespace
                pending += part.hashes
    if pending:
        yield Part(namespace, pending)


def side_by_side(siblings: Siblings, parts: Sequence[Part]) -> Prompt:
    """Align non-empty lists of siblings' blocks with the first list, by the hashes that they share with it.

    This serves movers whose blocks are already listed in order, by a peer or by the eviction policy.
    """
    chain = Chain.of(*parts[0])
    lead = _row_of(siblings.lane_of(chain.namespace), chain)
    lead_ends = dict(zip(lead.hashes, lead.ends, strict=True))
    rows = []
    for namespace, hashes in parts:
        whole_lane = siblings.lane_of(namespace)
        mean_bytes = whole_lane.block_bytes // len(whole_lane.namespaces)
        lane = Lane((namespace,), whole_lane.block_tokens, mean_bytes, namespace)
        if hashes == lead.hashes or lead_ends.keys().isdisjoint(hashes):
            rows.append(_row_of(lane, Chain.of(namespace, hashes)))
        else:
            rows.append(_sorted_row(lane, _anchored(hashes, lead_ends, lead.ends[-1] + 1)))
    return Prompt(chain, True, rows)


class PromptWalk:
    """One pass of a mover, which yields each block once. It keeps about 80 bytes per block and lane. Not thread-safe.

    Args:
        layouts: callback that returns the layouts among which siblings are found.
    """

    def __init__(self, order: PromptOrder, layouts: Callable[[], Iterable[Layout]]) -> None:
        self._order = order
        self._layouts = layouts
        self._taken = KeyMap[bool]()
        self._blocks_max = PROMPT_BLOCKS_MAX

    @property
    def taken_blocks(self) -> int:
        """The number of blocks that this pass remembers."""
        return len(self._taken)

    def restart(self, blocks_max: int = PROMPT_BLOCKS_MAX) -> None:
        """Begin another pass, which yields only the last ``blocks_max`` of a prompt."""
        self._taken = KeyMap()
        self._blocks_max = blocks_max

    def prompts(self, namespace: int, hashes: Sequence[bytes]) -> Iterator[Prompt]:
        """Yield the prompts of some blocks in the order of their first mention, each up to its last block among them.

        Blocks of unknown order come last, as given. The caller may yield to the event loop between two prompts.
        """
        siblings = siblings_of(namespace, self._layouts())
        lane = siblings.lane_of(namespace)
        given = self._untaken(Chain.of(lane.salt, hashes))
        for lead in sorted(siblings.leads, key=lambda lead: lead != namespace):
            if not given:
                return
            for last_hash in self._ends(_keys_in(lead, given)):
                prompt = self._take_prompt(siblings, lead, last_hash)
                if prompt is not None:
                    yield prompt
            given = self._untaken(given)
        if given:
            unordered = Chain.of(namespace, list(dict.fromkeys(given.hashes)))
            yield Prompt(unordered, False, [self._take(_row_of(lane, unordered))])

    def _untaken(self, blocks: Chain) -> Chain:
        return blocks.select(self._taken.has(blocks.keys), 0)

    def _ends(self, keys: bytes) -> Iterator[bytes]:
        """Yield the hash of the last block of each recorded run of keys, unless the next run continues that prompt."""
        runs = [(run, known) for run, known in self._order.runs(keys) if known is not None]
        following = [known.predecessor for _, known in runs[1:]]
        for (run, known), continued in zip(runs, [*following, None], strict=False):
            last = _last_index(keys[run.start * KEY_BYTES : run.stop * KEY_BYTES], known)
            if known.unpacked[last] != continued:
                yield known.hashes[last]

    def _take_prompt(self, siblings: Siblings, lead: int, last_hash: bytes) -> Prompt | None:
        """Take the prompt that ends with a block, or return None if that block has been taken."""
        if 1 in self._taken.has(index_keys(siblings.leads[lead].salt, [last_hash])):
            return None
        if len(siblings.leads) > 1:
            # Often one rank looks up the whole prompt, and the others know only the batches that they stored.
            known_tokens = {
                sibling: self._order.blocks_to(_key_of(sibling, last_hash)) * lane.block_tokens
                for sibling, lane in siblings.leads.items()
            }
            lead = max([lead, *known_tokens], key=known_tokens.__getitem__)
        lead_lane = siblings.leads[lead]
        chain = self._untaken_path(lead, lead_lane, last_hash)
        if not chain:
            return None
        lead_row = _row_of(lead_lane, chain)
        rows = [self._take(lead_row if lane is lead_lane else self._beside(lead_row, lane)) for lane in siblings.lanes]
        return Prompt(chain, True, [row for row in rows if row.hashes])

    def _untaken_path(self, namespace: int, lane: Lane, last_hash: bytes) -> Chain | None:
        """Return the blocks up to a given one that follow the last taken block of its prompt."""
        ranges: list[Chain] = []
        for blocks in self._order.ranges_to(_key_of(namespace, last_hash), self._blocks_max):
            if blocks.namespace != namespace:  # index keys can collide
                break
            taken = self._taken.has(_keys_in(lane.salt, blocks)).rfind(1) + 1
            ranges.append(blocks[taken:])
            if taken:
                break
        return Chain.join(ranges[::-1]) if ranges else None

    def _beside(self, lead: _Row, lane: Lane) -> _Row:
        """Return the blocks of a lane with another block size that cover the same tokens as ``lead``."""
        unit_tokens = math.lcm(lead.lane.block_tokens, lane.block_tokens)
        first = -lead.ends[0] % unit_tokens // lead.lane.block_tokens
        common = slice(first, None, unit_tokens // lead.lane.block_tokens)
        anchors = _Row(lane, lead.hashes[common], lead.ends[common])
        if unit_tokens == lane.block_tokens:
            return anchors
        # The hashes between two common positions are known only from the lane's own records.
        anchor_ends = dict(zip(anchors.hashes, anchors.ends, strict=True))
        unit_blocks = unit_tokens // lane.block_tokens
        ends: dict[bytes, int] = {}
        for namespace in lane.namespaces:
            if len(ends) >= unit_blocks * len(anchor_ends):
                break
            keys = index_keys(namespace, anchors.hashes)
            for run, _ in self._order.runs(keys):
                ranges = list(self._order.ranges_to(unpack_keys(keys)[run[-1]], len(run) * unit_blocks))
                if ranges:
                    ends |= _anchored(Chain.join(ranges[::-1]).hashes, anchor_ends, anchors.ends[run[-1]])
        return _sorted_row(lane, ends | anchor_ends)

    def _take(self, row: _Row) -> _Row:
        """Mark a row's blocks as taken, and return those that were not."""
        keys = index_keys(row.lane.salt, row.hashes)
        taken = self._taken.has(keys)
        self._taken.assign(keys, True)
        if 1 not in taken:
            return row
        untaken = Ranges.where(taken, 0)
        return _Row(row.lane, untaken.pick(row.hashes), untaken.pick(row.ends))


def _row_of(lane: Lane, chain: Chain) -> _Row:
    tokens = lane.block_tokens
    return _Row(lane, chain.hashes, range((chain.first + 1) * tokens, (chain.end + 1) * tokens, tokens))


def _anchored(hashes: Sequence[bytes], anchor_ends: dict[bytes, int], last_end: int) -> dict[bytes, int]:
    """Give each block the position of the next anchor in the list, or ``last_end`` if none follows."""
    backwards = map(anchor_ends.get, reversed(hashes), repeat(0))
    ends = list(accumulate(backwards, lambda following, own: own or following, initial=last_end))
    return dict(zip(hashes, reversed(ends), strict=False))


def _sorted_row(lane: Lane, ends: dict[bytes, int]) -> _Row:
    return _Row(lane, sorted(ends, key=ends.__getitem__), sorted(ends.values()))


def _key_of(namespace: int, block_hash: bytes) -> int:
    return unpack_keys(index_keys(namespace, [block_hash]))[0]


def _keys_in(namespace: int, blocks: Chain) -> bytes:
    return blocks.keys if namespace == blocks.namespace else index_keys(namespace, blocks.hashes)


def _last_index(keys: bytes, known: Chain) -> int:
    """Return the highest index of any of ``keys`` in a range that has them all."""
    unpacked = unpack_keys(keys)
    first, last = sorted(map(known.index, (unpacked[0], unpacked[-1])))
    between = known.keys[first * KEY_BYTES : (last + 1) * KEY_BYTES]
    if between == keys or between == unpacked[::-1].tobytes():  # reads are in prompt order, and evictions in reverse
        return last
    given = KeyMap[bool]()
    given.assign(keys, True)
    return given.has(known.keys).rindex(1)
