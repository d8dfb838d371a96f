"""A drain relies on shared storage only if the storage confirms its copies."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from p2pkv.agent.ops import drain_copies
from p2pkv.agent.ops.types import DrainRequest
from p2pkv.agent.tiers import shared
from p2pkv.store.shared.directory import DirectoryBackend
from p2pkv.types import Layout
from tests.cluster.agents import until
from tests.storage.listing_agent import Start, start  # noqa: F401
from tests.unit.store.single_blocks import put_unwritten

LAYOUT = Layout(model="drained", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=4096)
KEY = b"k" * 16


@pytest.mark.parametrize("fault", ["none", "down", "frozen", "emptied"])
async def test_copies_in_failed_storage_do_not_count(
    start: Start,  # noqa: F811
    fault: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in "CHECK_INTERVAL_S", "CHECK_INTERVAL_S_MIN":  # no listing notices the fault
        monkeypatch.setattr(shared, name, 600.0)
    agent, tier = await start(write="through", stop_s=0.0)
    namespace = agent.plane.tiers.blocks.layouts.open(LAYOUT)
    put_unwritten(agent.plane.store, namespace, [KEY])
    agent.plane.tiers.blocks.stored(namespace, [KEY])
    await until(lambda: tier.store.counters.written_blocks and not tier.demotion.waiting)
    thawed = threading.Event()

    def exists(*_: object) -> bool:
        if fault == "down":
            raise ConnectionRefusedError
        return thawed.wait(30)

    if fault == "emptied":
        next(tmp_path.rglob(KEY.hex())).unlink()
    elif fault != "none":
        monkeypatch.setattr(DirectoryBackend, "exists", exists)
    monkeypatch.setattr(drain_copies, "PROBE_S", 0.05 if fault == "frozen" else 30.0)
    agent.plane.tiers.blocks.publish()
    drain = agent.ops.drain
    drain.apply(DrainRequest())
    await until(lambda: drain.progress().can_go)
    thawed.set()
    assert drain.progress().left_behind == ({} if fault == "none" else {"dram": 1})
