"""One request for blocks, from claiming them until every one has been reported and every slot is closed.

It has no task of its own: whatever happens has it look at what there is to do (:meth:`OneFetch._turn`), and each pull
is a task.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Generic

from p2pkv.transport.base import PullRequest, PullResult, Transport
from p2pkv.transport.claims import Claims
from p2pkv.transport.counts import PullCounts, Pulled
from p2pkv.transport.estimates import RateSample
from p2pkv.transport.fetches import Fetches
from p2pkv.transport.landing import OnFetched, P
from p2pkv.transport.pull import Pull
from p2pkv.transport.schedule import Piece, Schedule
from p2pkv.transport.silence import Silence
from p2pkv.types import Status

log = logging.getLogger(__name__)

EARLY_S: Final = 0.005
"""Before the deadline a pull may have been ended by it: the event loop's clock counts whole milliseconds."""
LATE_S: Final = 0.05
"""What a transport may take beyond the deadline to clean up before it is called late in the log."""
WATCH_S: Final = 0.002
"""From a turn until it is looked what is late or silent: once for all turns meanwhile, and not for a quick fetch."""


class OneFetch(Generic[P]):
    """One call of :meth:`Fetcher.fetch`. ``over`` is done when it has ended; what went wrong in it is its exception."""

    def __init__(
        self,
        fetcher: Fetches[P],
        namespace: int,
        hashes: Sequence[bytes],
        positions: Sequence[int],
        deadline: float,
        on_fetched: OnFetched,
        *,
        places: Sequence[int],
        background: bool,
        until: Callable[[int], float] | None,
    ) -> None:
        self._fetcher = fetcher
        self._namespace = namespace
        self._hashes = hashes
        self._deadline = deadline
        self._places = places
        self._until = until
        self._pulls: dict[Piece, Pull[P]] = {}
        self._loop = asyncio.get_running_loop()
        self.over: asyncio.Future[None] = self._loop.create_future()
        self._ending = False
        self._error: Exception | None = None
        self._next: asyncio.Handle | None = None
        self._timer: asyncio.Handle | None = None
        self._watching: asyncio.Handle | None = None
        self._turned = 0.0, True  # when the last turn was, and whether there was room to ask
        self._overtaken = False
        self._cancelled = False
        self._worst: dict[int, Status] = {}  # what the last holder that was asked did with a block
        self._block_bytes = max(1, fetcher.landing.block_bytes(namespace))
        self.schedule = Schedule(
            fetcher.estimate,
            block_bytes=self._block_bytes,
            piece_bytes_max=fetcher.piece_bytes_max,
            salt=fetcher.salt,
        )
        self._claims = Claims(
            fetcher,
            namespace,
            hashes,
            positions,
            self.schedule,
            on_fetched=on_fetched,
            background=background,
            soon=self._soon,
        )
        self._silence = Silence(fetcher, self.schedule, self._pulls, self._soon)

    def cancel(self) -> None:
        """Nobody wants the blocks any more: what is under way is called off. Who waits for them tries by itself."""
        self._cancelled = True
        self._soon()

    def answers(self, node: int) -> None:
        """The node is heard again."""
        self._silence.answers(node)

    def gone(self, node: int, timeout_s: float) -> None:
        """The node has left, or is not heard any more."""
        self._silence.gone(node, timeout_s)

    def begin(self) -> None:
        """Claim the blocks and ask for the first of them, before anything else is done."""
        self._turn()

    # --- turns

    def _soon(self) -> None:
        """There is news: have a turn when the event loop comes to it."""
        if self._next is None:
            self._next = self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        """Do what there is to do now; end when there is nothing left, and nothing under way any more."""
        for handle in (self._next, self._timer):
            if handle is not None:
                handle.cancel()
        self._next = self._timer = None
        if not self._ending:
            try:
                if self._go_on(time.monotonic()):
                    return
            except Exception as error:
                self._error = error
            self._ending = True
            if self._watching is not None:
                self._watching.cancel()
            try:
                self._end()
            except Exception as error:
                self._error = error
        if self._pulls or self.over.done():
            return  # pulls end by the deadline, too; until then they write to slots and places
        self._claims.soon = self._silence.soon = lambda: None  # no cycle is left for the garbage collector
        if self._error is None:
            self.over.set_result(None)
        else:
            self.over.set_exception(self._error)

    def _go_on(self, now: float) -> bool:
        """Ask for what can be asked for. False: the fetch is at its end."""
        if not self._claims.left or self._cancelled or now >= self._deadline:
            return False
        if now >= self._overtaken_at():
            self._overtaken = True
            self._fetcher.stats.blocks_overtaken += len(self._claims.left)
            return False
        self._claims.claim()
        for position in self.schedule.hopeless():
            # A pull that the deadline has ended excludes its source: what else that has is late, not missing.
            unasked = Status.MISS if now < self._deadline - EARLY_S else Status.TIMEOUT
            self._claims.give_up([position], self._worst.get(position, unasked))
        self._turned = now, self._ask(now)
        self._claims.tell()
        if self._claims.new:
            self._soon()  # after others' turn
        if not self._claims.left:
            return False
        if self._watching is None:
            self._watching = self._loop.call_later(min(WATCH_S, self._deadline - now), self._watch)
        return True

    def _watch(self) -> None:
        """Call off what is late, if there is room to ask others, and see to the next turn."""
        self._watching = None
        now, room = self._turned  # a pause that has ended since then must still wake the fetch
        try:
            for piece in self.schedule.late(now) if room else ():
                self._pulls[piece].call_off()
            until = min(self._deadline, self.schedule.wake_at(now), self._overtaken_at(), self._silence.check(now))
        except Exception as error:
            self._error, self._cancelled, until = error, True, now
        self._timer = self._loop.call_at(until, self._turn)

    def _end(self) -> None:
        """Report what has not come, and call off what nobody needs."""
        self._fetcher.admission.leave(self._claims)
        flying = {position for piece in self._pulls for position in piece.left}
        for position in list(self._claims.left):
            status = Status.RECOMPUTE if self._overtaken else self._worst.get(position, Status.TIMEOUT)
            if position in flying:  # whoever waits for us does so until the slot is free
                self._claims.report([position], status)
            else:
                self._claims.give_up([position], status)
        self._claims.tell()
        if self._overtaken or self._cancelled:
            for pull in list(self._pulls.values()):
                pull.call_off()

    def _overtaken_at(self) -> float:
        """When whoever wants the blocks is quicker without those that are missing."""
        return self._until(next(iter(self._claims.left))) if self._until is not None and self._claims.left else math.inf

    # --- asking

    def _ask(self, now: float) -> bool:
        """Ask for all that can be asked for now; whether there was room for it."""
        fetcher = self._fetcher
        while (piece := self.schedule.next(now)) is not None:
            node = piece.source.node
            if not fetcher.peers.usable(node):
                self.schedule.not_asked(piece)
                self._silence.pause(node, now)
                continue
            size = len(piece.positions) * self._block_bytes
            background = self._claims.background
            if not fetcher.admission.take(self._claims, size, self._soon, background=background):
                self.schedule.not_asked(piece)
                return False
            pull = self._reserve(piece, background, now)
            if pull is None:
                fetcher.admission.give_back(size, background=background)
                continue
            self.schedule.asked(piece)
            self._pulls[piece] = pull
            pull.task = self._loop.create_task(self._pull(pull, size))
        fetcher.admission.leave(self._claims)
        return True

    def _reserve(self, piece: Piece, background: bool, now: float) -> Pull[P] | None:
        """Slots for the blocks of a piece; those that need none are settled. None: nothing is left of it."""
        keys = [self._hashes[position] for position in piece.positions]
        slots, statuses = self._fetcher.landing.reserve_all(self._namespace, keys)
        if len(slots) < len(keys):
            refused = {position: Status(s) for position, s in zip(piece.positions, statuses, strict=True) if s}
            for position, status in refused.items():
                self._claims.give_up([position], Status.OK if status is Status.EXISTS else status)
            piece.positions = [position for position in piece.positions if position not in refused]
            piece.left = set(piece.positions)
            keys = [self._hashes[position] for position in piece.positions]
        return Pull(piece, keys, slots, len(slots) * self._block_bytes, background, now) if slots else None

    async def _pull(self, pull: Pull[P], admitted: int) -> None:
        """One transport call, and the turn that follows."""
        try:
            fetcher, piece = self._fetcher, pull.piece
            transport, started = fetcher.transport(piece.source), time.monotonic()
            request = PullRequest(
                piece.source.node,
                self._namespace,
                pull.keys,
                pull.slots,
                max(0.001, self._deadline - started),
                partial(self._on_news, pull),
                pull.call_off,
                list(map(self._places.__getitem__, piece.positions)) if self._places else (),
            )
            fetcher.peers.began(piece.source, pull.size)
            result: PullResult | None = None
            try:
                result = await transport.pull(request)
            finally:
                self._close(pull, admitted, transport, result, time.monotonic() - started)
        except Exception as error:
            self._error = error
        finally:
            self._pulls.pop(pull.piece, None)
            self._turn()

    def _close(
        self, pull: Pull[P], admitted: int, transport: Transport, result: PullResult | None, took_s: float
    ) -> None:
        """Whatever has happened, every slot of a pull ends committed, given up or quarantined."""
        fetcher, piece = self._fetcher, pull.piece
        for i in pull.open:
            if result is not None and i in result.unsafe:
                fetcher.landing.quarantine(pull.slots[i], (transport.name, result.token))
            else:
                fetcher.landing.abort(pull.slots[i])
        fetcher.admission.give_back(admitted, background=pull.background)
        missing = [i for i, position in enumerate(piece.positions) if position in piece.left] if piece.left else []
        # What our own side lost may come in another way: over TCP, while a NIXL process of ours is being restarted.
        again = bool(missing) and fetcher.transport(piece.source) is not transport
        self._settle(pull, result, missing, took_s, again)
        if pull.call_off.called:  # as others were quicker, or since it did not answer
            failed = [Status.TIMEOUT] * len(missing) if pull.lost else []
        else:
            failed = [result.statuses[i] for i in missing] if missing and result is not None else []
        came = len(piece.positions) - len(missing)
        fetcher.on_pulled(Pulled(piece.source, transport.name, took_s, came, pull.came_bytes, failed))
        if pull.open:
            fetcher.landing.publish()  # what had to go for these slots
        if time.monotonic() > self._deadline + LATE_S:
            log.warning("a pull over %s from %016x overran its deadline", transport.name, piece.source.node)

    def _on_news(self, pull: Pull[P], indices: Sequence[int], statuses: bytes, placed: bytes, moved_bytes: int) -> None:
        """Blocks of a pull are settled, or it has come further."""
        fetcher, piece, now = self._fetcher, pull.piece, time.monotonic()
        ok = Status.OK
        pull.open.difference_update(indices)
        landed, own = [], piece.source.node == 0
        if statuses.count(ok) == len(indices) and placed.count(1) in (0, len(placed)):  # one outcome for all
            positions = piece.positions
            landed = positions if len(indices) == len(positions) else [positions[i] for i in indices]
            self._claims.report(landed, ok, 1 in placed, own=own)
        else:
            for i, status, there in zip(indices, statuses, placed, strict=True):
                if status == ok:
                    landed.append(piece.positions[i])
                    self._claims.report(landed[-1:], ok, bool(there), own=own)
        self._claims.tell()  # first: somebody waits for it
        if landed:
            self.schedule.landed(piece, landed, now)
            self._claims.let_go(landed, ok)
            fetcher.landing.publish()
            fetcher.stats.blocks_pulled += len(landed)
            fetcher.stats.bytes_pulled += len(landed) * self._block_bytes
        if moved_bytes > pull.came_bytes:
            fetcher.peers.landed(piece.source, moved_bytes - pull.came_bytes)
            pull.came_bytes, pull.heard_at, pull.node_answers = moved_bytes, now, False
            if pull.silent:
                pull.silent = False
                fetcher.answers(piece.source.node)

    def _settle(self, pull: Pull[P], result: PullResult | None, missing: list[int], took_s: float, again: bool) -> None:
        """Take into account how a pull ended, and have others asked for what it did not bring; or, ``again``, the same
        source for what was lost here."""
        self._fetcher.stats.pulls += 1
        piece, peers, now = pull.piece, self._fetcher.peers, time.monotonic()
        node = piece.source.node
        in_time = now < self._deadline - EARLY_S  # that the caller's deadline was too short says nothing about the node
        statuses = [result.statuses[i] if result is not None else Status.LOST for i in missing]
        for i, status in zip(missing, statuses, strict=True):
            position = piece.positions[i]
            self._worst[position] = status
            if pull.call_off.called:
                self.schedule.called_off(piece, position)
            elif status is Status.BUSY:
                self.schedule.busy(piece, position, now)
            elif status is Status.LOST and again:
                self.schedule.lost(piece, position)
            else:
                self.schedule.failed(piece, position)
            if position not in self._claims.left:
                self._claims.let_go([position], status)
        self.schedule.ended(piece)
        waited_s = result.waited_s if result is not None else 0.0
        lost_bytes = pull.size - pull.came_bytes
        asked_s = took_s - (result.setup_s if result is not None else 0.0)
        moved = RateSample(waited_s, asked_s, pull.came_bytes, pull.came_bytes)
        if pull.call_off.called:
            self._fetcher.stats.pulls_taken_over += not (self._overtaken or self._cancelled or pull.lost)
            if not pull.came_bytes:  # all that is known is that it was slower than one block in all this time
                known, less_bytes = peers.estimate(piece.source), self._block_bytes // 2
                slower = asked_s > known.first_byte_s + less_bytes / known.bytes_per_s
                moved = RateSample(0.0, asked_s, less_bytes if slower else 0)
            peers.ended(piece.source, lost_bytes, moved)
            return
        peers.ended(piece.source, lost_bytes, moved)
        if not missing:
            peers.answered(piece.source, len(piece.positions), 0)
            self._fetcher.gave(node)
            return
        silent = not pull.came_bytes and Status.TIMEOUT in statuses
        if not silent:  # else its breaker opens: how often it fails is about a source that answers
            faults = sum(status in _FAULTS and (in_time or status is not Status.TIMEOUT) for status in statuses)
            peers.answered(piece.source, len(piece.positions), faults)
        if len(missing) < len(piece.positions) and _NO_FAILURE.issuperset(statuses):
            self._fetcher.gave(node)
        if any(status in _BROKEN and not (again and status is Status.LOST) for status in statuses):
            self.schedule.exclude(node)
        if in_time and silent:
            peers.silent(node)
        elif in_time and Status.UNREACHABLE in statuses:
            peers.failed(node)
        rejected = statuses.count(Status.REJECTED)
        if rejected:
            spoilt = [i for i, status in zip(missing, statuses, strict=True) if status is Status.REJECTED]
            self._fetcher.on_rejected(node, self._namespace, [pull.keys[i] for i in spoilt])
        counts = PullCounts(len(piece.positions) - len(missing), len(missing), rejected, statuses.count(Status.MISS))
        waits = set(statuses) == {Status.BUSY}  # it is asked again, some times a second: nothing to log
        self._fetcher.count_failures(node, counts, "" if result is None or waits else result.reason)


_FAULTS: Final = frozenset({Status.TIMEOUT, Status.UNREACHABLE, Status.REJECTED})
"""The source's own. That it does not have the block any more, or is busy, is none."""

_NO_FAILURE: Final = frozenset({Status.MISS, Status.BUSY})
"""Of a source that gave other blocks: it has these no more, or does not give them now."""

_BROKEN: Final = frozenset({Status.TIMEOUT, Status.UNREACHABLE, Status.LOST})
"""After one of these a node is not asked again by the same fetch."""
