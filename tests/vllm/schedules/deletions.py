"""Deletes a scenario's blocks from the cell. It reads the connectors' private attributes."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from typing import Any
from unittest.mock import patch

from p2pkv.client import AgentClient
from p2pkv.connectors.link.deletions import DeletionWatch
from p2pkv.types import Layout
from tests.vllm.schedules.cell import AGENTS, Cell
from tests.vllm.schedules.replica import Replica


class Deleter:
    """Deletes through the agent after a given one, and returns when all replicas' connectors have learned of that."""

    def __init__(self, cell: Cell, tenant: str, replicas: Sequence[Replica]) -> None:
        self._cell = cell
        self._tenant = tenant
        self._replicas = replicas

    def delete(self, node: int, layouts: Sequence[Layout], hashes: Sequence[bytes], *, is_down: bool) -> None:
        """Delete blocks, or the whole tenant if there are no hashes. With ``is_down``, ``node`` has no agent then."""
        other = (node + 1) % AGENTS

        def send() -> None:
            if not hashes:
                self._cell.evict(other, self._tenant)
                return
            with AgentClient(self._cell.agents[other].socket) as client:
                for layout in layouts:
                    client.open(layout).delete(hashes, deadline_ms=20_000)

        self._wait_for_watches(other)
        if is_down:
            with self._watches_delayed():
                self._cell.restart(node, meanwhile=send)
                self._sync(other)
                self._let_pages_be_saved()
        else:
            send()
        if is_down or hashes:  # an eviction has waited for the engines by itself
            self._wait_for_watches(other)

    def evict_prompt(self, node: int, layout: Layout, tokens: Sequence[int]) -> bool:
        """Evict a prompt from the cell, and return whether an engine had any of its blocks."""
        self._wait_for_watches(node)
        return self._cell.evict_prompt(node, layout, tokens)

    @contextlib.contextmanager
    def _watches_delayed(self) -> Iterator[None]:
        """Let the connectors' other connections reach the new agent first."""
        released = threading.Event()
        follow = DeletionWatch._follow

        def delayed(watch: DeletionWatch, connection: Any) -> None:
            released.wait()
            follow(watch, connection)

        with patch.object(DeletionWatch, "_follow", delayed):
            try:
                yield
            finally:
                released.set()

    def _let_pages_be_saved(self) -> None:
        for replica in self._replicas:
            for publisher in replica.transfers.publishers:
                self._cell.wait_until(lambda it=publisher: it.connection and not it.connection.broken, "it reconnects")
                publisher.flush()

    def _sync(self, node: int) -> None:
        """Bring all agents and all watching engines to the end of the log."""
        self._cell.evict(node, "no scenario")

    def _wait_for_watches(self, node: int) -> None:
        watches = [watch for replica in self._replicas for watch in replica.transfers.deletion_watches]
        before = [watch._position for watch in watches]
        self._sync(node)

        def have_advanced() -> bool:
            return all(watch._position != position for watch, position in zip(watches, before, strict=True))

        self._cell.wait_until(have_advanced, "the connectors follow deletions")
        self._sync(node)
