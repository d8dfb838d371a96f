"""An agent's ownership of the memory that a keeper keeps."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import struct
from collections.abc import Callable, Mapping
from typing import Final, Self

import msgspec

from p2pkv import memfd
from p2pkv.config import Store
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.keeper import protocol
from p2pkv.keeper.link import Link
from p2pkv.keeper.locks import lock_memfd
from p2pkv.keeper.protocol import ARENA, OWNER, QUERY_S, Keep, KeeperUnavailable, Manifest, Query
from p2pkv.keeper.room import arena_label, satisfies
from p2pkv.keeper.startup import OWNED_HINT, Startup, lock_keeper
from p2pkv.store.arena import Arena

log = logging.getLogger("p2pkv.keeper")

RECONNECT_S: Final = 0.1
_MAGIC: Final = b"p2pkvOW1"
_RECORD: Final = struct.Struct("<8sQQ")
"""The contents of the owner file: the magic number, the last run, and the revision of the set of files."""
_RUNS_MAX: Final = (1 << 31) - 1

DescribeContents = Callable[[Mapping[str, int]], str]
"""A function that says what kept files hold, given their descriptors by name."""


class KeptMemory:
    """The arena and the named files that outlive this agent. Use :meth:`open`, and only on the event loop.

    Attributes:
        arena: the arena, with all pages allocated.
        cold_reason: why nothing was adopted, or "" if the memory was adopted.
        discarded: what the memory held before a cold start, or "" if nothing was discarded.
        kept: whether a responsive keeper has the files, so that they would survive this agent.
    """

    arena: Arena
    _manifest: Manifest

    def __init__(self, store: Store, describe: DescribeContents) -> None:
        self.cold_reason = ""
        self.discarded = ""
        self.kept = False
        self._store = store
        self._describe = describe
        self._link = Link(store.keeper)
        self._startup = Startup(store, self._link)
        self._files: dict[str, int] = {}
        self._keeper_lock = contextlib.ExitStack()
        self._ownership = contextlib.ExitStack()  # the owner file's lock, the arena and the task that watches

    @classmethod
    async def open(cls, store: Store, describe: DescribeContents = lambda files: "") -> Self:
        """Adopt the memory of the keeper at ``store.keeper``, or have it create an arena for these settings.

        Raises:
            ConfigError: the keeper cannot create such an arena.
            KeeperUnavailable: the wait for the keeper, for the previous agent or for free memory timed out.
        """
        protocol.check_path(store.keeper)
        memory = cls(store, describe)
        try:
            memory._keeper_lock.callback(os.close, await lock_keeper(store.keeper))
            if obstacle := await memory._begin_run():
                await memory.discard(obstacle)
            elif not memory.adopted:
                memory._note_cold_start("the keeper has no memory of an earlier agent", logging.INFO)
        except BaseException:
            memory.close()
            raise
        return memory

    @property
    def run(self) -> int:
        """The number of agents that have owned this arena, including this one."""
        return self.arena.run

    @property
    def adopted(self) -> bool:
        """Whether an earlier agent owned this arena. It may have died before it created or filled its files."""
        return self.run > 1

    @property
    def names(self) -> list[str]:
        """The names of the files that agents have added."""
        return [name for name in self._files if name not in (ARENA, OWNER)]

    def file(self, name: str) -> int:
        """Return a kept file, which is a new, empty memfd if the name is unknown. Do not close the descriptor."""
        if name not in self.names:
            if name in (ARENA, OWNER) or not re.match(protocol.NAME_PATTERN, name):
                raise InvalidArgument("invalid name for a kept file", name=name)
            if len(self._files) >= protocol.FILES_MAX:
                raise InvalidArgument("too many kept files", name=name, limit=protocol.FILES_MAX)
            self._files[name] = memfd.create(f"p2pkv-{name}", sealable=True)
            self._publish()
        return self._files[name]

    async def discard(self, reason: str) -> None:
        """Replace the arena with a new one, and drop all files. Raises the same errors as :meth:`open`.

        The caller must first release its views and descriptors of the arena, or the old arena cannot be freed.
        """
        self.discarded = self._describe(self._files)
        old_arena = self._files.pop(ARENA)
        self._end_run()
        try:
            await self._startup.check_settings()
        except BaseException:
            os.close(old_arena)
            raise
        self._note_cold_start(reason, logging.WARNING)
        await self._startup.replace(old_arena)
        if await self._begin_run() or self.adopted:
            raise KeeperUnavailable("another agent uses the keeper", socket=self._store.keeper, hint=OWNED_HINT)

    def close(self) -> None:
        """Close the arena and the files, and let the next agent adopt them. Nothing may write to them afterwards."""
        self._end_run()
        self._keeper_lock.close()

    def _note_cold_start(self, reason: str, level: int) -> None:
        self.cold_reason = reason
        cost = f"; the discarded memory held {self.discarded}" if self.discarded else ""
        log.log(level, "cold start with an empty memory tier: %s%s", reason, cost)

    async def _begin_run(self) -> str:
        """Take the keeper's files and start a run on them. Return why they cannot be used, or ""."""
        manifest, fds = await self._startup.take()
        self._manifest = manifest
        self._files = dict(zip(manifest.names, fds, strict=True))
        try:  # unlike the lock beside the socket, this one cannot be deleted
            self._ownership.callback(os.close, lock_memfd(self._files[OWNER]))
        except BlockingIOError:
            path = self._store.keeper
            raise KeeperUnavailable("another agent owns the kept memory", socket=path, hint=OWNED_HINT) from None
        record = os.pread(self._files[OWNER], _RECORD.size, 0) or _MAGIC
        magic, last_run, revision = _RECORD.unpack(record.ljust(_RECORD.size, b"\0"))
        if magic != _MAGIC or last_run >= _RUNS_MAX:
            return "the kept memory has an unknown format"
        if not satisfies(self._store, manifest, os.fstat(self._files[ARENA]).st_size):
            return f"the settings changed from {manifest.label} to {arena_label(self._store)}"
        if manifest.revision < revision:
            return "the keeper did not receive all files of the previous agent"
        self.arena = Arena.attach(self._files[ARENA], manifest.backing, last_run + 1)
        self._ownership.callback(self.arena.close)
        self._write_record()
        self.kept = True
        self._ownership.callback(asyncio.get_running_loop().create_task(self._watch()).cancel)
        self._ownership.callback(self._offer_again)
        return ""

    def _end_run(self) -> None:
        self._ownership.close()
        self._link.close()
        protocol.close_all(self._files.values())
        self._files, self.kept = {}, False

    def _write_record(self) -> None:
        os.pwrite(self._files[OWNER], _RECORD.pack(_MAGIC, self.run, self._manifest.revision), 0)

    def _send_files(self) -> None:
        self._link.send(Keep(self._manifest), list(self._files.values()))

    def _publish(self) -> None:
        """Send the changed set of files. If it never arrives, the record makes the next agent reject the stale set."""
        revision = self._manifest.revision + 1
        self._manifest = msgspec.structs.replace(self._manifest, names=tuple(self._files), revision=revision)
        try:
            self._send_files()
        except OSError as error:
            self._on_lost(error)
        self._write_record()

    def _offer_again(self) -> None:
        """Offer the files at shutdown, in case the keeper has only just been replaced."""
        if ARENA in self._files:  # otherwise they are being discarded
            self._link.close()
            try:
                self._send_files()
            except OSError as error:
                log.warning("the memory tier may be lost, because the keeper cannot be reached: %s", error)

    async def _watch(self) -> None:
        """Keep :attr:`kept` current, and give the files to each new keeper."""
        while True:
            try:
                if not self.kept and not self._link.unanswered:
                    await self._link.connect()
                    self._send_files()
                overdue = self._link.unanswered
                if await self._link.receive(QUERY_S):
                    if not self.kept:
                        log.info("the keeper keeps the memory tier again")
                    self.kept = True
                elif overdue:
                    self._on_lost("it does not reply")
                else:
                    self._link.send(Query())
            except (OSError, ConfigError) as error:
                self._on_lost(error)
                await asyncio.sleep(RECONNECT_S)

    def _on_lost(self, cause: object) -> None:
        if self.kept:
            path = self._store.keeper
            log.warning("lost the keeper at %s (%s): until it is back, a restart empties the memory tier", path, cause)
        self.kept = False
