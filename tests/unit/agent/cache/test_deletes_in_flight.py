"""A write or read in flight does not restore a deleted block."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

from p2pkv._native import PageTable
from p2pkv.agent.cache.delete import delete_local
from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.agent.tiers.demotion import Demotion
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.file_threads import FileThreads
from p2pkv.store.base import BlockRange
from p2pkv.store.dram import DramStore
from p2pkv.store.tier import WriteOutcome
from p2pkv.types import Layout
from tests.unit.agent.cache.parts import tier_placement

PAGE = 4096
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=PAGE)
KEY = b"a-block-hash"


class SlowTier:
    """A tier whose upload continues after it has read the block, like an object store's."""

    paused = full = write_failing = False

    def __init__(self) -> None:
        self.keys: set[bytes] = set()
        self.uploading, self.finish = threading.Event(), threading.Event()
        self.on_delete: Callable[[], None] = lambda: None

    def register(self, layout: Layout) -> bool:
        return True

    def has_copies(self, blocks: BlockRange) -> bytes:
        return self.present(blocks.namespace, blocks.hashes())

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        return bytes(key in self.keys for key in keys)

    def write_range(self, blocks: BlockRange, *_: object) -> bytes:
        self.uploading.set()
        assert self.finish.wait(30)
        self.keys.update(blocks.hashes())
        return bytes([WriteOutcome.WRITTEN]) * len(blocks)

    def delete(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        gone = [key for key in keys if key in self.keys]
        self.keys.difference_update(gone)
        self.on_delete()
        return gone


def put(store: DramStore) -> None:
    store.commit_range(store.reserve_range(store.register(LAYOUT), [KEY], 0.0)[0], bytes(16), 0.0)


async def test_a_deletion_outlasts_transfers_in_flight() -> None:
    store, tier = DramStore(1_000 * PAGE), SlowTier()
    arena: Any = SimpleNamespace(capacity_bytes=PAGE, view=lambda offset, length: memoryview(bytes(length)))
    demotion = Demotion(store, arena, tier, tier_placement(store).writes_to(tier, "through"), stop_s=0.0)
    shared: Any = SimpleNamespace(store=tier, demotion=demotion, threads=FileThreads("test"))
    shared.erase = partial(SharedTier.erase, shared)
    blocks: Any = SimpleNamespace(
        store=store,
        lower=LowerTiers(shared=shared),
        announcer=SimpleNamespace(on_deleted_in_pages=lambda keys: None),
        publish=lambda: None,
    )
    put(store)
    demotion.stored(LAYOUT.namespace, [KEY])
    assert await asyncio.to_thread(tier.uploading.wait, 30)
    tier.on_delete = lambda: put(store)  # a read from the tier lands in memory
    deleting = asyncio.create_task(delete_local(blocks, LatePages(PageTable()), LAYOUT.namespace, [KEY]))
    await asyncio.wait([deleting], timeout=0.1)
    tier.finish.set()
    assert await deleting == {KEY}
    await demotion.stop()
    assert tier.keys == set() and store.count(LAYOUT.namespace) == 0
