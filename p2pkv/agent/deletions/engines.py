"""Passes deletions on to this node's engines, which remove the blocks from their own caches.

Like a disk, an engine has a position in the deletion log. It keeps that position itself, so any later agent can tell
what it has missed.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from p2pkv.agent.deletions.ages import CLOCK_DRIFT
from p2pkv.agent.deletions.changes import Change, Gap, covering, deleted_keys, evicted_index_keys, evictions_in
from p2pkv.agent.deletions.log import Dated, DeletionLog, changes_since
from p2pkv.index.hashing import index_keys, pack_keys
from p2pkv.types import PRIVATE_PREFIX, Layout
from p2pkv.wire.deletions import EvictCaches, Position, Stream
from p2pkv.wire.engine_deletions import KEYS_BYTES_MAX, DeletionsDue, WatchDeletions
from p2pkv.wire.eviction import Selection

LOCAL_EVICTIONS_MAX: Final = 16
"""Number of evictions from this node alone that are remembered. An engine that has missed more removes all blocks."""
JOBS_MAX: Final = 64

Respond = Callable[[DeletionsDue], None]


@dataclass(eq=False, slots=True)
class _Engine:
    layouts: dict[int, Layout]  # by namespace
    started_at: float
    position: Position | None = None
    respond: Respond | None = None  # set while its request waits
    confirmation: asyncio.Future[None] | None = None  # set while it has deletions to apply
    is_overdue: bool = False
    removed_in: int = 0  # the number of its latest report that it had deleted blocks


class EngineDeletions:
    """Answers WATCH_DELETIONS. Used on the event loop.

    Args:
        on_engine: callback that receives an engine's caches and the time of its start, before it passes on any block.
    """

    def __init__(
        self, log: DeletionLog, rng: random.Random, on_engine: Callable[[Sequence[Layout], float], None]
    ) -> None:
        self._log = log
        self._on_engine = on_engine
        self._engines: dict[int, _Engine] = {}  # by connection
        # The evictions from this node alone are not in the log. Positions count them under an origin of their own.
        self._local_origin = rng.getrandbits(63)
        self._local_count = 0
        self._local = deque[Dated](maxlen=LOCAL_EVICTIONS_MAX)
        self._jobs = deque[int](maxlen=JOBS_MAX)
        self.removal_count = 0
        """The number of reports that an engine had deleted blocks."""

    def has_removed(self, selection: Selection, since_count: int) -> bool:
        """Return whether a selected engine has had deleted blocks since ``removal_count`` was ``since_count``."""
        engines = self._engines.values()
        return any(each.removed_in > since_count and _selects_any(selection, each.layouts) for each in engines)

    def is_watched(self, namespace: int) -> bool:
        """Return whether any engine follows the deletions in a cache."""
        return any(namespace in engine.layouts for engine in self._engines.values())

    def has_passed_on(self, job: int) -> bool:
        """Return whether the entry of a recent cell-wide eviction has arrived."""
        return job in self._jobs

    def watch(self, connection: int, request: WatchDeletions, respond: Respond) -> None:
        """Handle a request. It replaces an earlier one of its connection."""
        engine = self._engines.get(connection)
        was_away = engine is None
        if engine is None:
            started_at = self._log.clock() - request.age_s * (1 + CLOCK_DRIFT)
            engine = _Engine({}, started_at)
            self._on_engine(request.layouts, started_at)
        engine.layouts = {layout.namespace: layout for layout in request.layouts}
        missed = [] if request.position is None else self._after(request.position)
        due = self._due(engine, missed, was_away=was_away)
        if not request.wait:
            respond(due or DeletionsDue(self._position()))
            return

        self._engines[connection] = engine
        if request.had_blocks:
            self.removal_count += 1
            engine.removed_in = self.removal_count
        engine.position = request.position
        engine.respond = respond
        if due is not None:
            self._send(engine, due)
            return
        _confirm(engine)
        if was_away:
            self._respond(engine, DeletionsDue(self._position()))

    def forget(self, connection: int) -> None:
        """Forget a closed connection. Its engine catches up when it connects again."""
        engine = self._engines.pop(connection, None)
        if engine is not None:
            _confirm(engine)

    def on_logged(self, dated: Sequence[Dated]) -> None:
        """Pass on the changes that the log has just gained."""
        self._jobs.extend(change.job for change, _ in dated if isinstance(change, EvictCaches))
        for engine in list(self._engines.values()):
            due = self._due(engine, dated, was_away=False)
            if due is not None:
                self._send(engine, due)

    def evict(self, selection: Selection) -> bool:
        """Pass on an eviction that is not in the log, and return whether any engine has deletions to apply."""
        eviction = Dated(EvictCaches(0, selection), self._log.clock())
        self._local.append(eviction)
        self._local_count += 1
        self.on_logged([eviction])
        return any(engine.confirmation is not None for engine in self._engines.values())

    async def wait_for_confirmations(self, timeout_s: float, *, skip_overdue: bool = False) -> bool:
        """Wait until the engines have applied what was passed on, and return whether they have.

        With ``skip_overdue``, a hung engine delays only one such call.
        """
        awaited = {
            engine.confirmation: engine
            for engine in self._engines.values()
            if engine.confirmation is not None and not (skip_overdue and engine.is_overdue)
        }
        if not awaited:
            return True
        _, unconfirmed = await asyncio.wait(awaited, timeout=timeout_s)
        for confirmation in unconfirmed:
            awaited[confirmation].is_overdue = True
        return not unconfirmed

    def tick(self) -> None:
        """Advance the engines past entries that do not concern them, before those can become a gap."""
        if not self._engines:
            return
        position = self._position()
        for engine in list(self._engines.values()):
            if engine.position != position:
                self._respond(engine, DeletionsDue(position))

    def _position(self) -> Position:
        return self._log.position | {self._local_origin: self._local_count}

    def _after(self, position: Position) -> list[Dated]:
        dated = self._log.dated_changes_after(position)
        missed_count = self._local_count - position.get(self._local_origin, 0)
        if missed_count > LOCAL_EVICTIONS_MAX:
            dated.append(Dated(Gap(Stream.BLOCKS), self._local[0].logged_by))
        if missed_count > 0:
            dated += list(self._local)[-missed_count:]
        return dated

    def _due(self, engine: _Engine, dated: Sequence[Dated], *, was_away: bool) -> DeletionsDue | None:
        """Return the response with the changes that concern an engine, or None if none does."""
        keys = _deleted_in(engine.layouts, changes_since(dated, engine.started_at), was_away=was_away)
        if keys is None or sum(map(len, keys.values())) > KEYS_BYTES_MAX:
            return DeletionsDue(self._position(), everything=True)
        return DeletionsDue(self._position(), keys=keys) if keys else None

    def _send(self, engine: _Engine, due: DeletionsDue) -> None:
        if engine.confirmation is None:
            engine.confirmation = asyncio.get_running_loop().create_future()
        self._respond(engine, due)

    def _respond(self, engine: _Engine, due: DeletionsDue) -> None:
        """Answer an engine's waiting request. If it has none, its next one finds the same changes."""
        respond = engine.respond
        engine.respond = None
        if respond is not None:
            respond(due)


def _confirm(engine: _Engine) -> None:
    if engine.confirmation is not None:
        engine.confirmation.set_result(None)
    engine.confirmation = None
    engine.is_overdue = False


def _deleted_in(layouts: dict[int, Layout], changes: Sequence[Change], *, was_away: bool) -> dict[int, bytes] | None:
    """Return the packed index keys that changes delete, by namespace, or None if they delete a whole cache."""
    evictions = evictions_in(changes)
    # An engine that is still hashing its weights has private caches, whose blocks it may share later.
    is_private = any(layout.revision.startswith(PRIVATE_PREFIX) for layout in layouts.values())
    if not was_away and not is_private:  # the evicting node knew the caches, so the prompt is not in those it omits
        evictions = [each for each in evictions if isinstance(each, Gap) or _selects_any(each.selection, layouts)]
    keys: dict[int, bytes] = {}
    for namespace, layout in layouts.items() if evictions else ():
        own_evictions = [each for each in covering(evictions, layout) if not _omits(each, layout, layouts)]
        evicted = evicted_index_keys(own_evictions, layout)
        if evicted is None:
            return None
        if evicted:
            keys[namespace] = pack_keys(evicted)
    for namespace, hashes in deleted_keys(changes):
        if namespace in layouts and hashes:
            keys[namespace] = keys.get(namespace, b"") + index_keys(namespace, hashes)
    return keys


def _selects_any(selection: Selection, layouts: dict[int, Layout]) -> bool:
    return any(map(selection.matches, layouts.values()))


def _omits(eviction: EvictCaches | Gap, layout: Layout, layouts: dict[int, Layout]) -> bool:
    """Return whether a prompt's eviction has keys for an engine, but not for this one of its caches."""
    if isinstance(eviction, Gap):
        return False
    return not eviction.selection.matches(layout) and _selects_any(eviction.selection, layouts)
