"""Takes over the memory that a keeper has kept, or replaces it for a cold start."""

from __future__ import annotations

import faulthandler
import logging
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

import msgspec

from p2pkv.agent.kept.accesses import Accesses, AccessRecord
from p2pkv.agent.kept.epochs import kept_since
from p2pkv.agent.kept.inventory import describe_contents
from p2pkv.agent.kept.journal import Journal, Record, UnreadableJournal
from p2pkv.agent.kept.revocation import why_revoked
from p2pkv.agent.kept.runs import Cause, ColdStart, Run, why_cold
from p2pkv.config import Config
from p2pkv.errors import InvalidArgument, LayoutMismatch, OutOfSpace
from p2pkv.gossip.identity import Identity
from p2pkv.keeper.client import KeptMemory
from p2pkv.store.arena import Arena
from p2pkv.store.dram import DramStore
from p2pkv.store.slot_table import SlotTable, UnreadableTable
from p2pkv.types import Layout

log = logging.getLogger("p2pkv.agent")

FEATURE: Final = "keeper"
"""The feature flag of a node whose memory may outlive its agent."""
ADOPTED_FEATURE: Final = "adopted"
"""The feature flag of an agent that has adopted the blocks of its previous run."""
STABLE_S: Final = 600.0
"""Uptime in seconds after which earlier crashes are forgotten."""
TRACEBACK_BYTES_MAX: Final = 16_384


class LayoutChange(msgspec.Struct):
    """A record of a namespace's layout, or of its removal. ``opened`` tells whether an engine has opened it."""

    namespace: int
    layout: Layout | None
    opened: bool = False


class Adoption:
    """One run's ownership of kept memory. Call :meth:`open`, and :meth:`close` even if that fails.

    Attributes:
        cold: why the agent started with empty memory, or None if it adopted the kept memory.
        layouts: the adopted layouts, which are registered in ``store``.
        problems: descriptions of the journals that were lost.
    """

    def __init__(self, config: Config, identity: Identity) -> None:
        self._kept_since = kept_since(identity, config.store.keeper)
        self.cold: ColdStart | None = None
        self.layouts: list[LayoutChange] = []
        self.problems: list[str] = []
        self._config = config
        self._run = Run.of(config, int(identity.node), identity.epoch)
        self._runs: Journal[Run] | None = None
        self._stable_at = time.monotonic() + STABLE_S
        self._exits = ExitStack()
        self._files = ExitStack()  # the users of kept files

    @property
    def features(self) -> list[str]:
        """The feature flags that tell peers what a restart means for this node's blocks."""
        return [FEATURE] if self.cold else [FEATURE, ADOPTED_FEATURE]

    async def open(self, create_store: Callable[[Arena], DramStore]) -> None:
        """Get the kept memory, and set ``memory``, ``store``, ``table``, ``accesses`` and ``layout_journal``.

        Raises:
            ConfigError: the keeper is unavailable, or cannot provide the memory.
        """
        self.memory = memory = await KeptMemory.open(self._config.store, describe_contents)
        self._exits.callback(memory.close)
        self._exits.enter_context(self._files)
        self.store = create_store(memory.arena)
        began = time.monotonic()
        self.cold = self._adopt() if memory.adopted else ColdStart(Cause.NEW, memory.cold_reason)
        if self.cold is None:
            text = "adopted %d blocks from the kept memory in %.2f s; %d slots are in quarantine"
            log.info(text, self.table.adopted_blocks, time.monotonic() - began, self.table.fenced_slots)
            return
        if memory.adopted:
            self._files.close()
            await memory.discard(self.cold.reason)
            self.store = create_store(memory.arena)
        self._run.crashes = 0
        self._runs = self.journal("run", list[Run])
        self._load()

    def _adopt(self) -> ColdStart | None:
        try:
            runs = self.journal("run", list[Run])
            records = runs.read()
            if not records:
                return ColdStart(Cause.NEW, "no agent has used the kept memory")
            previous = records[-1]
            traceback = os.pread(self.memory.file("crash"), TRACEBACK_BYTES_MAX, 0)
            if traceback:
                log.error("the previous agent crashed: %s", traceback.decode(errors="replace").strip())
            if traceback or previous.starting:
                self._run.crashes = previous.crashes + 1
            arena_bytes = self.memory.arena.capacity_bytes
            cold = why_revoked(previous, self._run) or why_cold(previous, self._run, self._kept_since, arena_bytes)
            if cold:
                return cold
            self._runs = runs
            self._load()
        except (UnreadableJournal, UnreadableTable, InvalidArgument, LayoutMismatch, OutOfSpace) as error:
            return ColdStart(Cause.UNREADABLE, error.message)
        return None

    def _load(self) -> None:
        """Record this run, and then fill the store from the kept files."""
        memory = self.memory
        self._save_run()
        self._record_fatal_signals()
        self.layout_journal = self.journal("layouts", list[LayoutChange])
        latest = {change.namespace: change for change in self.layout_journal.read()}
        self.layouts = [change for change in latest.values() if change.layout is not None]
        for change in self.layouts:
            if change.layout is None or self.store.register(change.layout) != change.namespace:
                raise UnreadableJournal("a kept layout has fields that this version does not know")
        self.table = SlotTable(
            self.store, memory.arena.fd, memory.run, memory.file, directory=self._config.engine.directory
        )
        self._files.callback(self.table.close)
        self.accesses = Accesses(self.journal("accesses", list[AccessRecord]), memory.arena.fd, memory.run)

    def _record_fatal_signals(self) -> None:
        """Let the next run tell a crash from a SIGKILL, which says nothing about the memory."""
        fd = self.memory.file("crash")
        os.ftruncate(fd, 0)
        os.lseek(fd, 0, os.SEEK_SET)
        if not faulthandler.is_enabled():
            faulthandler.enable(fd)
            self._files.callback(faulthandler.disable)

    def journal(self, name: str, kind: type[list[Record]]) -> Journal[Record]:
        """Return the journal in a kept file. It is closed with the memory."""
        journal = Journal(name, self.memory.file(name), kind, self._on_problem)
        self._files.callback(journal.close)
        return journal

    def _on_problem(self, problem: str) -> None:
        log.warning("%s", problem)
        self.problems.append(problem)

    def end_startup(self) -> None:
        """Record that the start has succeeded, or has ended for a reason other than the kept memory."""
        self._run.starting = False
        self._save_run()

    def tick(self) -> None:
        """Free the slots that earlier runs can no longer access. Called about once a second."""
        accessible = self.accesses.earlier_offsets() if self.table.fenced_slots else None
        self.table.tick(now := time.monotonic(), accessible)
        if self._run.crashes and now >= self._stable_at:
            self._run.crashes = 0
            self._save_run()

    def _save_run(self) -> None:
        if self._runs is not None:
            self._runs.replace([self._run])

    def close(self) -> None:
        """Leave the memory to the next run."""
        self._exits.close()
