"""Shared storage recovers from deletions, exhausted allowances and foreign objects, and the log gives the cause."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import redis

from p2pkv.agent.ops.evict import OperatorEviction
from p2pkv.agent.tiers.shared_allowance import AllowanceRequests
from p2pkv.index.hashing import index_keys
from p2pkv.store.shared import cloud
from p2pkv.store.shared.blocks import NOTE, object_name
from p2pkv.store.shared.layouts import stored_layouts
from p2pkv.store.shared.redis import PREFIX
from p2pkv.store.shared.room import CapacityNote
from p2pkv.wire.eviction import Selection
from tests.cluster.agents import make_layout, until
from tests.storage import cells
from tests.storage.cells import BLOCKS, KEYS, Cell
from tests.storage.stores import SIZE, SPACE, content, get, key, open_store, put

cell = cells.cell


@pytest.mark.parametrize("announcer", ["former keeper", "writer"])
async def test_one_miss_withdraws_the_deleted_blocks_that_another_node_announces(cell: Cell, announcer: str) -> None:
    if announcer == "former keeper":
        assert all(put(open_store(cell.url), i) for i in BLOCKS)
        await cell.start(2)
        keeper = await cell.start(1)
        await until(lambda: all(keeper.has(KEYS)))
    else:
        keeper = await cell.start(1)
        await cell.write(await cell.start(2), BLOCKS)
    await until(lambda: cell.announced() == {len(BLOCKS)})
    shutil.rmtree(f"{cell.url}/v1/{SPACE:016x}")
    assert get(keeper.store, 7) is None
    await until(lambda: cell.announced() == {0})


async def test_evicted_blocks_are_withdrawn_by_the_node_that_wrote_them(cell: Cell) -> None:
    await cell.start(1)
    await cell.write(await cell.start(2), BLOCKS)
    await until(lambda: cell.announced() == {len(BLOCKS)})
    await OperatorEviction(cell.agents[1].plane, dry_run=False).evict_namespaces([SPACE])
    await until(lambda: cell.announced() == {0})


@pytest.mark.parametrize("writer", [1, 2], ids=["keeper", "other"])
async def test_writes_resume_after_the_storage_was_emptied(cell: Cell, writer: int) -> None:
    tier = {node: await cell.start(node) for node in (1, 2)}[writer]
    for first in 0, 100:  # each round exceeds the allowance
        await cell.write(tier, range(first, first + 100))
        shutil.rmtree(f"{cell.url}/v1/{SPACE:016x}")
        Path(cell.url, NOTE).unlink()


@pytest.mark.parametrize(
    ("note", "cause"),
    [
        (None, "no capacity note"),
        (CapacityNote("b", "a", 9, 0), "the storage is full"),
        (CapacityNote("b", "a", 9, 1), "used its allowance"),
    ],
)
def test_a_long_pause_is_logged_once_and_its_requests_back_off(
    note: CapacityNote | None, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    requests = AllowanceRequests()
    assert [now for now in range(130) if requests.on_refused(note, 5, now)] == [0, 2, 6, 14, 30, 62, 122]
    assert caplog.text.count(cause) == 1
    assert requests.on_refused(note, 6, 130), "a new pause"


@pytest.mark.parametrize("url", ["directory", "redis"], indirect=True)
@pytest.mark.parametrize("found_by", ["read", "write"])
def test_something_else_under_a_block_s_name_is_replaced(
    url: str, found_by: str, caplog: pytest.LogCaptureFixture
) -> None:
    store = open_store(url)
    for name in object_name(SPACE, key(1)), NOTE:
        if url.startswith("unix:"):
            with redis.Redis.from_url(url) as server:
                server.lpush(PREFIX + name, "x")
        else:
            Path(url, name).mkdir(parents=True)
    if found_by == "read":
        assert get(store, 1) is None and not store.objects.exists(object_name(SPACE, key(1)))
    assert put(store, 1) and get(store, 1) == content(1)
    assert store.list_and_evict(1 << 30, 0).allowance_bytes
    assert ("not a string" if url.startswith("unix:") else "it is a directory") in caplog.text
    assert (store.counters.bad_blocks, store.backoff.errors) == (1, 0)


def test_a_directory_with_contents_is_reported_and_kept(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    store = open_store(str(tmp_path))
    (kept := tmp_path / object_name(SPACE, key(1)) / "kept").mkdir(parents=True)
    assert get(store, 1) is None and not put(store, 1)
    assert kept.exists() and "not empty" in caplog.text


@pytest.mark.parametrize("url", ["directory", "s3", "redis"], indirect=True)
def test_layouts_and_a_namespace_are_found_without_a_full_listing(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    store, layout = open_store(url), make_layout()
    assert store.register(layout) and put(store, 9, SPACE + 1) and all(put(store, i) for i in range(3))
    monkeypatch.setattr(store.objects, "entries", None)
    assert stored_layouts(store.objects) == [layout]
    for parallel_from in 100, 2:
        monkeypatch.setattr(cloud, "PARALLEL_FROM", parallel_from)
        assert sorted(store.keys(SPACE)) == sorted(key(i) for i in range(3))


async def test_evicting_prompts_lists_their_namespace_once(cell: Cell, monkeypatch: pytest.MonkeyPatch) -> None:
    store, layout, listed = (await cell.start(1)).store, make_layout(SIZE), []
    assert all(put(store, i, layout.namespace) for i in range(3))
    keys = store.keys
    monkeypatch.setattr(store, "keys", lambda namespace, limit: listed.append(namespace) or keys(namespace, limit))
    prompts = [(layout, index_keys(layout.namespace, [key(i)])) for i in range(2)]
    await OperatorEviction(cell.agents[1].plane, dry_run=False).evict(Selection(prompt=prompts))
    assert listed == [layout.namespace] and keys(layout.namespace) == [key(2)]


async def test_writes_yield_while_reads_are_slow(cell) -> None:
    await cell.start(1)
    tier = cell.agents[1].plane.tiers.lower.shared
    size = 1 << 20
    writes = tier.store.write_concurrency
    for _ in range(writes.limits.blocks_min):  # their throughput justifies the largest window
        writes.begin()
    writes.on_transferred(size, 0.05, 0.0)
    reads = tier._reader.concurrency
    reads.begin()
    reads.on_transferred(size, 1.0, 0.0)
    assert tier.demotion._writers.limit(size) == writes.limits.blocks_min
    reads.end()
    assert tier.demotion._writers.limit(size) == writes.limits.blocks_max
