"""A stop with a million pages, into a full arena. Only the devices are simulated.

With ``-s``, the test prints what the stop has taken.
"""

import os
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.pages import PAGES_MAX, WorkerPages
from p2pkv_benchmarks.saves_replica import CountingDevice, Model, new_keys
from tests.cluster import switched_agent
from tests.cluster.agents import eventually
from tests.pages import large_agent

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(900)]
MODEL = Model.dense("large", layers=64, block_bytes=512 << 10, ranks=1)
(LAYOUT,) = MODEL.layouts
PAGES = 1 << 20
PROMPT_BLOCKS = 4_096
PATIENCE_S = 300.0


class Replica:
    """An engine with one rank. Further ranks would do the same work in their own processes."""

    def __init__(self, socket, pages):
        self.device = CountingDevice()
        self.pages = pages
        self.prompts = []
        parts = MODEL.parts(MODEL.groups[0], 0, pages)
        own = WorkerPages(uuid.uuid4().hex, 0, pages, "DRAM", 0, [parts])
        self.worker = PageWorker(socket, "worker", self.device, own, saved=[parts], allocations=())
        self.pool = SharedPool(socket, "engine", [LAYOUT], [own.name], pages=pages, save=True, can_save_late=True)

    def match(self, keys, **options):
        query = MatchKeys(LAYOUT.namespace, keys, False, **options)
        return self.pool.connection.request(query, Matched, deadline=time.monotonic() + PATIENCE_S)

    def fill_pages(self):
        self.pool.clear()
        self.prompts = [new_keys(PROMPT_BLOCKS) for _ in range(self.pages // PROMPT_BLOCKS)]
        for number, keys in enumerate(self.prompts):
            self.match(keys)
            self.pool.fill((page, 0, key) for page, key in enumerate(keys, number * PROMPT_BLOCKS))
            if not self.pool.is_reporting:
                assert self.pool.flush()
        eventually(lambda: not self.pool._unpublished, PATIENCE_S)

    def close(self):
        self.pool.close()
        self.worker.close()


def loop_cpu_s(agent):
    pid = agent.process.pid
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


@pytest.mark.parametrize("engines", [1, 8])
def test_stop_saves_a_million_pages_in_full_batches(cluster, monkeypatch, engines):
    monkeypatch.setattr("p2pkv.connectors.pages.pool.FLUSH_S", 60.0)
    capacity = str(PAGES * LAYOUT.block_bytes * 5 // 4)
    [agent] = cluster.start(capacity=capacity, program=large_agent.PROGRAM, settings={"store.huge_pages": "none"})
    with ExitStack() as exits:
        replicas = [exits.enter_context(closing(Replica(agent.socket, PAGES // engines))) for _ in range(engines)]
        for replica in replicas:
            replica.fill_pages()
        switched_agent.set_short(agent.socket, True)
        for replica in replicas:
            eventually(lambda pool=replica.pool: pool.is_memory_short, PATIENCE_S)
            replica.pool.clear()
            replica.pool.record_hit(1, 0.0)
            eventually(lambda pool=replica.pool: not pool._unpublished, PATIENCE_S)
            replica.pool.start_reporting()
            eventually(lambda pool=replica.pool: not pool._expiry.has_unsent, PATIENCE_S)
            replica.fill_pages()
        orders_before = sum(replica.device.orders for replica in replicas)
        before = (time.monotonic(), loop_cpu_s(agent), time.process_time())

        with ThreadPoolExecutor(engines) as threads:
            list(threads.map(lambda replica: replica.pool.finish_saves(), replicas))

        after = (time.monotonic(), loop_cpu_s(agent), time.process_time())
        orders = sum(replica.device.orders for replica in replicas) - orders_before
        wall_s, agent_s, engines_s = (end - start for start, end in zip(before, after, strict=True))
        print(f"{wall_s:.1f} s, {orders} copies; CPU: event loop {agent_s:.1f} s, engines {engines_s:.1f} s")
        print(f"load average: {os.getloadavg()[0]:.1f}")
        saved = sum(each.match(keys, for_peer=True).local for each in replicas for keys in each.prompts)
        assert saved == PAGES
        assert orders <= 1.1 * PAGES / PAGES_MAX
