"""A starting agent's bounded waits: for the keeper, for room, and for a new arena to be prefaulted."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Sequence
from typing import Final

from p2pkv import fence
from p2pkv.config import Store
from p2pkv.errors import ConfigError
from p2pkv.keeper import room
from p2pkv.keeper.link import Link
from p2pkv.keeper.locks import lock_file
from p2pkv.keeper.protocol import START_HINT, Create, Discard, KeeperUnavailable, Manifest, Query, Request, Status, Take

log = logging.getLogger("p2pkv.keeper")

WAIT_S: Final = 120.0
"""Seconds that an agent waits for the previous agent to exit, or for the keeper to reply."""
STALL_S: Final = 120.0
"""Seconds that an agent waits for prefaulting that makes no progress."""
POLL_S: Final = 0.01
POLL_S_MAX: Final = 0.25
LOG_S: Final = 5.0
CREATES_MAX: Final = 3
"""Number of arenas that an agent requests from keepers that die while they prefault."""
OWNED_HINT: Final = "Stop that agent, or give each agent its own keeper."


class _Wait:
    """One wait, which logs its cause at intervals."""

    def __init__(self) -> None:
        self._began = self._next_log = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._began

    async def pause(self, cause: str) -> None:
        if (now := time.monotonic()) >= self._next_log:
            self._next_log = now + LOG_S
            log.info("waiting for %s", cause)
        await asyncio.sleep(min(POLL_S + self.elapsed_s / 10, POLL_S_MAX))


async def lock_keeper(path: str) -> int:
    """Become the only agent of the keeper at ``path`` and its successors, until the returned descriptor is closed."""
    wait = _Wait()
    while True:
        try:
            return lock_file(f"{path}.agent")
        except BlockingIOError:
            if wait.elapsed_s >= WAIT_S:
                raise KeeperUnavailable("another agent owns the kept memory", socket=path, hint=OWNED_HINT) from None
            await wait.pause("the agent that owns the kept memory to exit")
        except FileNotFoundError as error:  # the keeper creates the directory
            await _wait_for_keeper(wait, path, error)
        except OSError as error:
            hint = "Run the agent as the keeper's user, with write access to the directory of store.keeper."
            raise ConfigError(f"cannot lock {path}.agent", reason=error.strerror, hint=hint) from error


async def _wait_for_keeper(wait: _Wait, path: str, error: OSError, extra_s: float = 0.0) -> None:
    reason = error.strerror or error
    if wait.elapsed_s >= WAIT_S + extra_s:
        raise KeeperUnavailable("cannot reach the keeper", socket=path, reason=reason, hint=START_HINT) from error
    await wait.pause(f"the keeper at {path}: {reason}")


class Startup:
    """The requests of a starting agent. Each method raises ConfigError or KeeperUnavailable if it gives up."""

    def __init__(self, store: Store, link: Link) -> None:
        self._store = store
        self._link = link
        self._freeing_s = 0.0  # the keeper does not reply while the kernel frees its arenas

    async def take(self) -> tuple[Manifest, list[int]]:
        """Return the keeper's files, which the caller must close. If it has none, have it create an arena."""
        creates = 0
        while True:
            status, fds = await self._ask(Take())
            if status.manifest is not None:
                return status.manifest, fds
            if status.creating != room.arena_label(self._store):
                if creates >= CREATES_MAX or (creates and status.failure):
                    reason = status.failure or f"it exited {creates} times"
                    hint = "See the keeper's log, and check its memory limit."
                    raise KeeperUnavailable("the keeper cannot prefault the arena", reason=reason, hint=hint)
                creates += 1
                await self.check_settings()
                await self.replace(None)
            await self._wait_for_pages()

    async def check_settings(self) -> None:
        """Check that a new arena is possible, because a mistyped setting must not cost the old one."""
        status, _ = await self._ask(Query())
        room.check_possible(self._store, status)
        room.check_replaceable(self._store, status)

    async def replace(self, old_arena: int | None) -> None:
        """Have the keeper discard its files, and create an arena once there is room. Closes ``old_arena``."""
        store, wait = self._store, _Wait()
        try:
            while True:
                if old_arena is not None and not fence.is_mapped(old_arena):
                    os.close(old_arena)
                    old_arena = None
                # Repeated, because a keeper that has restarted must learn about the old arena too.
                status, _ = await self._ask(Discard(), [] if old_arena is None else [old_arena])
                wanted, fits = room.wanted_bytes(store, status), room.has_room(store, status)
                freed = old_arena is None and not status.discarded_bytes
                if (fits and freed) or wait.elapsed_s >= room.unmap_timeout_s(store, status):
                    break
                await wait.pause(f"{wanted >> 20} MiB of free memory" if freed else "engines to unmap the old arena")
        finally:
            if old_arena is not None:
                os.close(old_arena)
        if status.discarded_bytes:
            problem = f"an engine still maps the old arena of {status.discarded_bytes >> 20} MiB"
            hint = "Release its holds or restart it. To find it on the node: grep -l p2pkv-arena /proc/*/maps"
            if not fits:
                raise KeeperUnavailable(f"{problem}, and the keeper has no room for a second one", hint=hint)
            log.warning("%s: creating a second one, for which there is room. %s", problem, hint)
        elif not fits:
            raise room.shortage(store, status)
        await self._ask(Create(room.arena_label(store), wanted, store.huge_pages))

    async def _wait_for_pages(self) -> None:
        wait, allocated, progress_s = _Wait(), -1, 0.0
        while (status := (await self._ask(Query()))[0]).creating is not None:
            if status.allocated_bytes > allocated:
                allocated, progress_s = status.allocated_bytes, wait.elapsed_s
            elif wait.elapsed_s - progress_s >= STALL_S:
                raise KeeperUnavailable("the keeper's prefaulting has stalled", hint="Check the node's free memory.")
            await wait.pause(f"the keeper to prefault the arena: {allocated >> 20} of {status.arena_bytes >> 20} MiB")

    async def _ask(self, request: Request, fds: Sequence[int] = ()) -> tuple[Status, list[int]]:
        """Send a request until a keeper replies."""
        wait = _Wait()
        while True:
            try:
                if not self._link.unanswered:
                    self._link.send(request, fds)
                if reply := await self._link.receive(min(LOG_S, WAIT_S)):
                    self._freeing_s = (reply[0].arena_bytes + reply[0].discarded_bytes) / room.UNMAP_BYTES_PER_S
                    return reply
                raise TimeoutError("it does not reply")
            except OSError as error:
                await _wait_for_keeper(wait, self._store.keeper, error, self._freeing_s)
