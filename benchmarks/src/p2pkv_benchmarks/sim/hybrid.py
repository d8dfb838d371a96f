"""The blocks that ``P2PKVConnector`` looks up, loads and saves for a model with windows or recurrent state.

The lookups are those of the connector's own search. Checkpoints lie where vLLM takes them by default: at a prompt's
end, and where the prompt leaves the cached ones. The engine has no cache of its own. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from p2pkv.connectors.vllm.paged.search import GroupBlocks, PrefixSearch
from p2pkv.query.kv_groups import needed_range
from p2pkv.types import Layout


def with_states(attention: Layout) -> list[Layout]:
    """Return the KV groups of a model with three recurrent layers per attention layer, such as Qwen3-Next."""
    return [*(attention.replace(group=group, window_tokens=1) for group in (1, 2, 3)), attention]


def with_window(attention: Layout) -> list[Layout]:
    """Return the KV groups of a model in which every other layer has a window of two blocks, such as gpt-oss."""
    return [attention.replace(group=1, window_tokens=2 * attention.block_tokens), attention]


MODELS: Final = {"recurrent": with_states, "window": with_window}


class Query(NamedTuple):
    """One lookup. ``group`` is an index into the model's layouts."""

    group: int
    runs: list[range]
    hashes: list[bytes]


class HybridRequest:
    """One traced request. Its last block is partial, so it is always computed. All groups have equal block sizes."""

    def __init__(self, layouts: Sequence[Layout], hashes: Sequence[bytes]) -> None:
        self._layouts = layouts
        self._hashes = hashes[:-1]
        self._block_tokens = size = layouts[0].block_tokens
        self._search = PrefixSearch(
            [
                GroupBlocks(len(self._hashes), size, bool(each.window_tokens), partial(_skipped, each))
                for each in layouts
            ]
        )

    def queries(self) -> Iterator[Query]:
        """Yield the lookups. The caller must :meth:`record` the result of each."""
        while queries := self._search.advance(0):
            for group, runs in queries.items():
                yield Query(group, runs, [key for run in runs for key in self._hashes[run.start : run.stop]])

    def record(self, query: Query, present: bytes) -> None:
        """Record a byte per block of a lookup, which is 0 for a miss."""
        self._search.record(query.group, query.runs, present)

    @property
    def found(self) -> int:
        """The length in blocks of the prefix that all groups can load."""
        return self._search.end // self._block_tokens

    def loads(self) -> list[list[bytes]]:
        """Return the blocks that each group loads."""
        return self._blocks(0, [self._search.end])

    def saves(self, loaded: int) -> list[list[bytes]]:
        """Return the blocks that each group saves when the engine computes all but the first ``loaded`` blocks."""
        return self._blocks(loaded, [self._search.attention_end(), len(self._hashes) * self._block_tokens])

    def _blocks(self, first: int, ends: Sequence[int]) -> list[list[bytes]]:
        needed = ({at for end in ends for at in needed_range(each, end) if at >= first} for each in self._layouts)
        return [[self._hashes[at] for at in sorted(positions)] for positions in needed]


def _skipped(layout: Layout, tokens: int) -> int:
    return needed_range(layout, tokens).start * layout.block_tokens
