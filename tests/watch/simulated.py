"""Serves the real dashboard with synthetic nodes, for cells larger than one machine can run."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
import random
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator

import msgspec
import uvicorn
from fastapi import FastAPI
from fastapi.responses import Response

import p2pkv
from p2pkv.agent.dashboard.pages import add_pages
from p2pkv.agent.dashboard.types import CellResponse, PeerEstimateRow, PrefixRow
from p2pkv.agent.dashboard.view import CellSnapshot, answer
from p2pkv.agent.diagnostics.history import CounterSample
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.monitor.cluster_stats import StatsSample
from p2pkv.monitor.miss_summary import FEATURE as MISSES
from p2pkv.monitor.pool_summary import FEATURE as DISTINCT
from p2pkv.query.types import BlockOutcomes
from p2pkv.types import Layout, NodeId
from p2pkv.wire.curve import SCALES, CapacityCurve, CurvePoint
from p2pkv.wire.peer import Address, NodeMetadata, NodeStats, PoolUsage, RecentMisses
from p2pkv.wire.saved import SavedPrefill

GIB = 1 << 30
MODELS = ["meta-llama/Llama-3.1-70B-Instruct", "Qwen/Qwen3-235B-A22B"]
LAYOUTS = [Layout(model=name, revision="", kv_dtype="", block_tokens=16, block_bytes=1) for name in MODELS]
RECENT = RecentMisses(
    window_s=900,
    prompt_tokens=10_000_000,
    computed={"new": 700_000, "evicted": 1_400_000, "slow_fetch": 180_000, "uncacheable": 60_000, "gap": 30_000},
    evicted_by_age=[0, 0, 100_000, 300_000, 800_000, 200_000, 0, 0, 0],
    history_s=14_400,
    saved=SavedPrefill.of(4_200_000, 140.0),
    sources={"engine": 3_430_000, "memory": 2_300_000, "peer": 1_600_000, "disk": 300_000, "computed": 2_370_000},
)


def simulated_curve(nodes: int, rates: tuple[float, ...] = (0.55, 0.78, 0.88, 0.91, 0.93)) -> CapacityCurve:
    """Return the curve of a cell whose two largest simulated caches have not filled."""
    size = nodes * 512 * GIB
    points = [
        CurvePoint(scale, scale and int(scale * size), rate, warm=scale in SCALES[:3])
        for scale, rate in zip((*SCALES, None), rates, strict=True)
    ]
    return CapacityCurve(
        points=points, capacity_bytes=size, nodes=nodes, nodes_missing=0, window_s=900.0, lookups=50_000,
        sample_one_in=16, warming_up=False,
    )  # fmt: skip


def gathered(count: int, racks: int = 10, seed: int = 1) -> CellSnapshot:
    """Return the first node's snapshot of a busy cell, in which one node in a hundred is unreachable."""
    rng, now = random.Random(seed), time.monotonic()
    names = [int(hashlib.sha256(str(i).encode()).hexdigest()[:16], 16) for i in range(count)]

    def node(i: int) -> PeerView:
        address, lost = Address(f"10.0.{i // 250}.{i % 250 + 1}", 7841), i % 100 == 57
        card = NodeMetadata(
            names[i],
            1,
            address,
            "",
            "",
            LAYOUTS,
            ["tcp"],
            features=[DISTINCT, MISSES],
            rack=f"r{i * racks // count + 1:02}",
            name=f"gpu-node-{i + 1:02}",
        )
        return PeerView(
            node=NodeId(names[i]), epoch=1, address=address, state=PeerState.UNREACHABLE if lost else PeerState.ALIVE,
            age_ms=9e4 if lost else rng.random() * 300, seq=1, entries=rng.randrange(16_000), card=card,
            rtt_ms=rng.random() if i else None, slot=i,
        )  # fmt: skip

    def known(i: int) -> StatsSample:
        live = int(512 * GIB * rng.betavariate(5, 2))
        got = rng.randrange(40_000, 60_000), rng.randrange(20_000, 40_000), rng.randrange(20_000), 900
        pool = PoolUsage(live, int(live / 1.12), 9 * live, 3 * live, 40_000_000)
        vitals = NodeStats(
            p2pkv.__version__,
            86_400_000 * (1 + i % 5),
            512 * GIB,
            live,
            live // (32 << 20),
            8,
            *got,
            [],
            pool=pool,
            misses=RECENT,
        )
        sources = rng.sample(names[:i] + names[i + 1 :], min(count - 1, rng.randrange(4)))
        return StatsSample(
            vitals, now - 4 * rng.random(), [(source, rng.lognormvariate(21, 1.5)) for source in sources]
        )

    def pace_of(name: int) -> PeerEstimateRow | None:
        i = names.index(name)
        pace = PeerEstimateRow(
            rng.lognormvariate(23, 0.6), rng.random() * 2, max(0.0, rng.gauss(0, 0.02)), i % 70 != 13
        )
        return pace if i else None

    history, total = [], BlockOutcomes(0, 0, 0, 0)
    for step in range(361):
        day = 0.5 + 0.3 * math.sin(step / 60)
        total = BlockOutcomes(
            total.local + int(400 * day * rng.uniform(0.8, 1.2)), total.peer + int(250 * rng.uniform(0.7, 1.2)),
            total.miss + int(200 * (1 - day) * rng.uniform(0.5, 1.5)), total.recompute + rng.randrange(12),
        )  # fmt: skip
        history.append(CounterSample(now - 3_600.0 + 10 * step, total, Counter()))
    prefixes = [
        PrefixRow(MODELS[i % 2], "00" * 8, hashlib.sha256(b"%d" % i).hexdigest(), 1 << (9 - i), 16 << (9 - i),
                  900.0 / (i + 1), min(count, 60 // (i + 1)))
        for i in range(min(8, count))
    ]  # fmt: skip
    me, *peers = map(node, range(count))
    heard = {names[i]: known(i) for i in range(count) if i % 100 != 57}
    return CellSnapshot("production", True, me, peers, heard, pace_of, history, prefixes, now, simulated_curve(count))


def simulated_cell(count: int, racks: int = 10) -> CellResponse:
    """Return the ``/v1/cell`` response for a simulated cell."""
    return asyncio.run(answer(gathered(count, racks)))


@contextlib.contextmanager
def served(cell: CellResponse) -> Iterator[str]:
    """Serve the dashboard with this response, and yield its URL."""
    app = FastAPI()

    @app.get("/v1/cell")
    async def look() -> Response:
        return Response(msgspec.json.encode(cell), media_type="application/json")

    @app.get("/v1/status")
    async def status() -> dict[str, list[object]]:
        return {"findings": []}

    add_pages(app)
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, lifespan="off"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, kwargs={"sockets": [listener]}, daemon=True)
        thread.start()
        while not server.started and thread.is_alive():
            time.sleep(0.01)
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
        finally:
            server.should_exit = True
            thread.join(10)
