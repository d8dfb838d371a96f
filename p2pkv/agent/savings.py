"""Prefill that engines did not have to do, because this node gave them the blocks. Only for metrics.

Tokens are counted once, however many KV-cache groups and ranks a model's blocks are split into. Seconds are an
estimate: what computing these very blocks would have taken at the pace that the engine itself has measured and told
with its request, or else with its last one. An engine that has told none adds none.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from p2pkv.transport.plan import Prefill
from p2pkv.types import Layout


class Savings:
    """On the event loop's thread.

    Args:
        layouts: those that this node keeps blocks of.
        paces: by namespace, the last pace that an engine has told.
    """

    def __init__(self, layouts: Callable[[], Sequence[Layout]], paces: Mapping[int, Prefill]) -> None:
        self.tokens = 0.0
        self.seconds: float | None = None
        """None: no engine has told its pace yet."""
        self._layouts = layouts
        self._paces = paces
        self._tokens_of: dict[int, float] = {}
        self._unasked_blocks = 0

    def given(self, namespace: int, positions: Sequence[int], prefill: Prefill | None = None) -> None:
        """An engine got the blocks at these positions of what it asked for. ``prefill``: the pace that it told."""
        self._add(namespace, len(positions), sum(positions), prefill)

    def direct_reads(self, blocks_total: int) -> None:
        """So many blocks engines have read by themselves since the start. Of which layout is not known: they count as
        the average of all."""
        new, self._unasked_blocks = blocks_total - self._unasked_blocks, blocks_total
        layouts = self._layouts() if new > 0 else ()
        for layout in layouts:
            self._add(layout.namespace, new / len(layouts), 0, None)

    def _add(self, namespace: int, blocks: float, positions_sum: int, prefill: Prefill | None) -> None:
        tokens = self._tokens(namespace)
        if not blocks or not tokens:
            return
        self.tokens += blocks * tokens
        if (pace := prefill or self._paces.get(namespace)) is not None:
            self.seconds = (self.seconds or 0.0) + blocks * pace.block_s + positions_sum * pace.more_s

    def _tokens(self, namespace: int) -> float:
        """That one block of a namespace stands for; 0: another group's blocks stand for them."""
        known = self._tokens_of.get(namespace)
        if known is None:  # a new layout may change what the others stand for
            self._tokens_of = _tokens_by_namespace(self._layouts())
            known = self._tokens_of.setdefault(namespace, 0.0)
        return known


def _tokens_by_namespace(layouts: Sequence[Layout]) -> dict[int, float]:
    leads: dict[tuple[object, ...], Layout] = {}  # of each cache, the group that is counted: full attention, if any
    for layout in layouts:
        cache = layout.replace(group=0).identity
        lead = leads.get(cache)
        if lead is None or (bool(layout.window_tokens), layout.group) < (bool(lead.window_tokens), lead.group):
            leads[cache] = layout
    counted = {id(layout) for layout in leads.values()}
    return {each.namespace: each.block_tokens / each.world if id(each) in counted else 0.0 for each in layouts}
