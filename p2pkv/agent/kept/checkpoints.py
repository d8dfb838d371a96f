"""Keeps hybrid models' checkpoints tied to their anchors across restarts. Otherwise they would be evicted first."""

from __future__ import annotations

from collections import deque
from itertools import chain, compress
from typing import Final

import msgspec

from p2pkv.agent.kept.journal import Journal
from p2pkv.index.chain import Chain
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.checkpoints import Checkpoint, CheckpointTable

FILE: Final = "checkpoints"
STEP_CHECKPOINTS: Final = 32
"""Number of checkpoints that are restored per event loop iteration."""


class Saved(msgspec.Struct, array_like=True, gc=False):
    """The stored form of a :class:`Checkpoint`, or, if ``windows`` is None, of its removal.

    Release 1.5.0 wrote a fifth field, which is ignored.
    """

    namespace: int
    anchor: bytes
    windows: dict[int, list[bytes]] | None
    branches: int


def _saved(checkpoint: Checkpoint, kept: bool = True) -> Saved:
    windows = {namespace: list(each.hashes) for namespace, each in checkpoint.windows.items()} if kept else None
    return Saved(checkpoint.anchor.namespace, checkpoint.anchor.hashes[0], windows, checkpoint.branches)


class KeptCheckpoints:
    """The journal of a checkpoint table. Runs on the event loop thread."""

    def __init__(self, journal: Journal[Saved], store: DramStore) -> None:
        self._journal = journal
        self._store = store
        latest: dict[tuple[int, bytes], Saved] = {}
        for record in journal.read_or_reset():
            latest.pop((record.namespace, record.anchor), None)
            if record.windows is not None and store.block_bytes(record.namespace):
                latest[record.namespace, record.anchor] = record
        self._unrestored = deque(latest.values())

    def follow(self, table: CheckpointTable) -> None:
        """Record a table's changes from now on."""
        self._journal.follow(lambda: chain(map(_saved, list(table)), list(self._unrestored)))
        table.follow(lambda checkpoint, kept: self._journal.append(_saved(checkpoint, kept)))

    def restore(self, table: CheckpointTable, now: float) -> bool:
        """Add the adopted blocks of some of the previous run's checkpoints to a table. Return whether any is left."""
        for _ in range(min(STEP_CHECKPOINTS, len(self._unrestored))):
            record = self._unrestored.popleft()
            anchor = Chain.of(record.namespace, [record.anchor])
            windows = self._owned(record.windows or {})
            table.add(Checkpoint(anchor, windows, record.branches, now))
        return bool(self._unrestored)

    def _owned(self, hashes_by_namespace: dict[int, list[bytes]]) -> dict[int, Chain]:
        return {
            namespace: Chain.of(namespace, owned)
            for namespace, hashes in hashes_by_namespace.items()
            if (owned := list(compress(hashes, self._store.core.owned(namespace, hashes))))
        }

    def discard(self) -> None:
        """Forget the previous run's checkpoints, because the policy does not know their anchors."""
        self._unrestored.clear()
        self._journal.replace([])
