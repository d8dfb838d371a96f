"""One fetch as it goes: who is asked for which blocks next, and when somebody else would be quicker. Pure.

The plan (:mod:`.plan`) assigns all blocks by what is expected of each source. What is expected turns out wrong, so a
source is asked for one *piece* of its share at a time, a tenth of a second's worth; and when a source has nothing
more to do while blocks are left, what nobody has been asked for is assigned anew, by what has been learnt meanwhile.
In the end, when all has been asked for, whoever is idle takes over from whoever is late: the piece is called off and
its blocks are assigned again ("backup tasks" of MapReduce, Dean and Ghemawat 2004, but moved, not doubled: a block's
slot can have one writer).

Per block, a source that failed or was late is not asked again; per fetch, one that broke off or was silent. A source
that said "busy" is asked again after a pause that doubles.

``now`` is in seconds, monotonic. Not thread-safe.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import groupby, islice
from typing import Final

from p2pkv.transport.plan import Estimate, Source, plan

PIECE_S: Final = 0.1
"""A piece is what a source is expected to send in this time: long beside what asking costs (0.3 ms and a round trip),
short beside what a person waits for."""
UNSURE_SPREAD: Final = 0.4
UNSURE_BYTES: Final = 8 << 20
UNSURE_GROWTH: Final = 4
"""The first piece from an uncertain source is small. Each piece that arrives whole allows one this many times as large,
until a piece is long enough to measure the source."""
HORIZON_BLOCKS: Final = 1024
"""Blocks that are assigned at once, the first of the chain: assigning costs a microsecond or two for each."""
TRIES_MAX: Final = 4
"""Times that a block is asked for and not given, each time by another source or after another pause."""
CALLED_OFF_MAX: Final = 3
"""Times that a block may be taken over from one that is late; these are no failures."""
BUSY_PAUSE_S: Final = 0.01
BUSY_PAUSE_MAX_S: Final = 0.32
"""Pauses double up to this one. A source may be busy with what it gives to us, so it is not given up."""
LATE_FACTOR: Final = 1.5
LATE_GRACE_S: Final = 0.01
"""A piece is late when whoever is idle could bring its rest in two thirds of the time, and 10 ms less than that."""


class Piece:
    """Blocks asked of one source in one request."""

    __slots__ = ("asked_at", "last_at", "left", "positions", "source")

    def __init__(self, source: Source, positions: list[int], now: float) -> None:
        self.source = source
        self.positions = positions
        self.left = set(positions)
        self.asked_at = now
        self.last_at = now  # when its latest block landed, or it was asked for


class _Node:
    """How a node has behaved in this fetch."""

    __slots__ = ("busy_s", "down", "not_before", "paused")

    def __init__(self) -> None:
        self.down = False
        self.paused = False
        self.busy_s = BUSY_PAUSE_S  # the pause when it says so
        self.not_before = -math.inf

    def ready(self, now: float) -> bool:
        return not self.down and not self.paused and self.not_before <= now


class Schedule:
    """See the module's docstring.

    Args:
        estimate: of a source, now.
        block_bytes: of each block.
        piece_bytes_max: asked for each piece: it is not larger, but of at least one block.
        salt: of this node; see :func:`p2pkv.transport.plan.plan`.
    """

    def __init__(
        self,
        estimate: Callable[[Source], Estimate],
        *,
        block_bytes: int,
        piece_bytes_max: Callable[[], int],
        salt: int = 0,
    ) -> None:
        self._estimate = estimate
        self._block_bytes = max(1, block_bytes)
        self._piece_bytes_max = piece_bytes_max
        self._salt = salt
        # Of blocks that are not here yet: who is left to ask. Most of a chain shares one list, so none is changed.
        self._sources: dict[int, Sequence[Source]] = {}
        self._late: dict[int, list[Source]] = {}  # likewise, but it was called off there: only when nobody else is left
        self._unasked: set[int] = set()
        self._doubtful: set[int] = set()  # that have lost a source or a try since :meth:`hopeless` has looked
        self._tries: dict[int, int] = {}  # that came to nothing
        self._called_off: dict[int, int] = {}
        self._nodes: dict[int, _Node] = {}
        self._flying: dict[Source, Piece] = {}
        self._runs: dict[Source, list[int]] = {}  # assigned, not asked for; the next block last
        self._unsure_bytes: dict[Source, int] = {}  # the limit of its next piece, while its estimate is uncertain
        self._offered: set[Source] = set()  # that are not down
        self._stale = True  # there is news that assigning anew could make something of

    def offer(self, positions: Collection[int], sources: Iterable[Source]) -> None:
        """Blocks are wanted, and these have them."""
        left = [source for source in sources if not self._node(source.node).down]
        self._offered.update(left)
        self._sources.update(dict.fromkeys(positions, left))
        self._unasked.update(positions)
        if not left:
            self._doubtful.update(positions)
        self._stale = True

    def withdraw(self, positions: Collection[int]) -> None:
        """The blocks are here, or given up: nobody need be asked for them."""
        sources = self._sources
        for position in positions:
            sources.pop(position, None)
        if self._unasked and not self._unasked.isdisjoint(positions):
            self._unasked.difference_update(positions)
            self._stale = True  # there may be others behind them, beyond the horizon

    def exclude(self, node: int) -> None:
        """The node is not asked (any more) by this fetch."""
        self._node(node).down = True
        self._offered = {source for source in self._offered if source.node != node}
        lists = _different(self._sources.values())
        left = {id(sources): [source for source in sources if source.node != node] for sources in lists}
        self._sources = {position: left[id(sources)] for position, sources in self._sources.items()}
        self._doubtful |= self._unasked
        self._stale = True

    def pause(self, node: int) -> None:
        """The node is asked for nothing until :meth:`resume`: others are, where they have the blocks."""
        self._node(node).paused = self._stale = True

    def resume(self, node: int) -> None:
        """It may be asked again."""
        self._node(node).paused = False
        self._stale = True

    # --- asking

    def hopeless(self) -> list[int]:
        """Blocks that nobody is left to be asked for; the caller withdraws them. Comes before :meth:`next`."""
        if not self._doubtful:
            return []
        doubtful, self._doubtful = sorted(self._doubtful & self._unasked), set()
        for position in doubtful:
            if not self._sources[position] and (late := self._late.pop(position, None)):
                self._sources[position] = [source for source in late if not self._node(source.node).down]
                self._stale = True
        return [
            position
            for position in doubtful
            if not self._sources[position] or self._tries.get(position, 0) >= TRIES_MAX
        ]

    def next(self, now: float) -> Piece | None:
        """A piece to ask for now; :meth:`asked` or :meth:`not_asked` follows at once."""
        if not self._unasked:
            return None
        for attempt in (False, True):
            for source in self._runs:
                if source in self._flying or not self._node(source.node).ready(now):
                    continue
                positions = self._take(source)
                if positions:
                    return Piece(source, positions, now)
            if attempt or not self._assign(now):
                break
        return None

    def asked(self, piece: Piece) -> None:
        """The piece has been asked for."""
        self._flying[piece.source] = piece
        self._unasked.difference_update(piece.positions)

    def not_asked(self, piece: Piece) -> None:
        """It could not be asked for now (no room): it comes again."""
        self._runs[piece.source] += reversed(piece.positions)

    def wake_at(self, now: float) -> float:
        """When to look again although nothing has happened: somebody may be late, or not busy any more."""
        pauses = [node.not_before for node in self._nodes.values() if not node.down and node.not_before > now]
        watch = now + PIECE_S / 2 if self._flying and len(self._flying) < len(self._offered) else math.inf
        return min(pauses + [watch]) if self._unasked else watch

    # --- what came of it

    def landed(self, piece: Piece, positions: Collection[int], now: float) -> None:
        """Some of its blocks are here; the caller withdraws them."""
        piece.left.difference_update(positions)
        piece.last_at = now
        if not piece.left:
            self._unsure_bytes[piece.source] = UNSURE_GROWTH * len(piece.positions) * self._block_bytes
        self._node(piece.source.node).busy_s = BUSY_PAUSE_S

    def failed(self, piece: Piece, position: int) -> None:
        """The source did not give this block: others are asked for it."""
        self._tries[position] = self._tries.get(position, 0) + 1
        self._leave_out(piece, position)
        self._again(piece, position)

    def called_off(self, piece: Piece, position: int) -> None:
        """It has not come yet, and somebody else would be quicker: if there is somebody else."""
        if len({source.node for source in self._sources.get(position, ())}) > 1:
            self._late.setdefault(position, []).append(piece.source)
            self._leave_out(piece, position)
        self._again(piece, position)
        if position in self._sources:
            self._called_off[position] = self._called_off.get(position, 0) + 1

    def lost(self, piece: Piece, position: int) -> None:
        """It was lost on our side, and the source can be asked in another way: it may be asked again, at once."""
        self._tries[position] = self._tries.get(position, 0) + 1
        self._again(piece, position)

    def busy(self, piece: Piece, position: int, now: float) -> None:
        """The source has too much to do for this block."""
        self._again(piece, position)
        node = self._node(piece.source.node)
        if node.not_before <= now:
            node.not_before = now + node.busy_s
            node.busy_s = min(2.0 * node.busy_s, BUSY_PAUSE_MAX_S)

    def _leave_out(self, piece: Piece, position: int) -> None:
        """The source of the piece is not asked for this block any more."""
        sources = self._sources.get(position, ())
        if sources:
            self._sources[position] = [source for source in sources if source.node != piece.source.node]

    def _again(self, piece: Piece, position: int) -> None:
        """The block does not come of this piece: it is to be asked for again, if it is still wanted."""
        piece.left.discard(position)
        if position in self._sources:
            self._unasked.add(position)
            self._doubtful.add(position)

    def ended(self, piece: Piece) -> None:
        """Nothing more comes of it; each of its blocks has been named to one of those above."""
        del self._flying[piece.source]
        self._stale = True

    def late(self, now: float) -> list[Piece]:
        """Pieces whose rest idle sources would bring sooner; the caller calls them off. Ask :meth:`next` first: what
        is idle after that has nothing else to do."""
        late = []
        for piece in self._flying.values():
            free = {source for source in self._offered if self._is_idle(source, piece, now)}
            if not free or any(self._called_off.get(position, 0) >= CALLED_OFF_MAX for position in piece.left):
                continue
            idle: set[Source] = set()
            blocks = 0
            for position in piece.left:
                others = free.intersection(self._sources.get(position, ()))
                idle |= others
                blocks += bool(others)
            if not idle:
                continue
            estimates = [self._estimate(source) for source in idle]
            size = blocks * self._block_bytes
            elsewhere_s = min(known.start_s for known in estimates) + size / sum(
                known.bytes_per_s * (1.0 - known.failing) for known in estimates
            )
            if self._rest_s(piece, now) > LATE_FACTOR * elsewhere_s + LATE_GRACE_S:
                late.append(piece)
        return late

    def _is_idle(self, source: Source, beside: Piece, now: float) -> bool:
        return source not in self._flying and source.node != beside.source.node and self._node(source.node).ready(now)

    def _rest_s(self, piece: Piece, now: float) -> float:
        """How long its rest will take. What is overdue will probably take as long again as it is overdue."""
        known = self._estimate(piece.source)
        block_s = self._block_bytes / known.bytes_per_s
        begun_s = now - piece.last_at
        expected_s = block_s + (known.setup_s + known.first_byte_s if piece.last_at == piece.asked_at else 0.0)
        next_s = expected_s - begun_s if begun_s <= expected_s else begun_s - expected_s
        return next_s + (len(piece.left) - 1) * max(block_s, begun_s - expected_s)

    # --- assigning

    def _node(self, node: int) -> _Node:
        found = self._nodes.get(node)
        if found is None:
            found = self._nodes[node] = _Node()
        return found

    def _take(self, source: Source) -> list[int]:
        """The next piece of its share."""
        run = self._runs[source]
        blocks = self._piece_blocks(source) if len(run) > 1 else 1
        positions: list[int] = []
        while run and not positions:
            positions = list(filter(self._unasked.__contains__, reversed(run[-blocks:])))
            del run[-blocks:]
        return positions

    def _piece_blocks(self, source: Source) -> int:
        known = self._estimate(source)
        size = PIECE_S * known.bytes_per_s
        if known.spread >= UNSURE_SPREAD:
            size = min(size, max(UNSURE_BYTES, self._unsure_bytes.get(source, 0)))
        return max(1, int(min(size, self._piece_bytes_max())) // self._block_bytes)

    def _assign(self, now: float) -> bool:
        """Assign what nobody has been asked for, if that can bring anything new."""
        if not self._stale:
            return False
        self._stale = False
        all_ready: set[Source] = set()
        positions: list[int] = []
        sources: list[Sequence[Source]] = []
        for some, same in groupby(sorted(self._unasked), self._sources.__getitem__):
            ready = [source for source in some if self._nodes[source.node].ready(now)]
            self._stale |= len(ready) < len(some)  # a pause will be over
            if ready:
                all_ready.update(ready)
                positions += islice(same, HORIZON_BLOCKS - len(positions))
                sources += [ready] * (len(positions) - len(sources))
                if len(positions) == HORIZON_BLOCKS:
                    break
        self._runs = {}
        if not positions:
            return False
        if len(all_ready) == 1:
            self._runs[all_ready.pop()] = positions[::-1]
            return True
        assigned = plan(sources, self._estimate, block_bytes=self._block_bytes, deadline_s=math.inf, salt=self._salt)
        for run in assigned.runs:
            self._runs[run.source] = [positions[i] for i in reversed(run.positions)]
        return True


def _different(lists: Iterable[Sequence[Source]]) -> Collection[Sequence[Source]]:
    """Each list once, by its identity: most blocks of a chain share one."""
    return {id(sources): sources for sources in lists}.values()
