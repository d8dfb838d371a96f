"""Concurrent reads of far more blocks than memory holds all succeed, from every tier below memory."""

from __future__ import annotations

import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from p2pkv import memfd
from p2pkv.types import Status
from tests.cluster.agents import Cluster, eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys

pytestmark = [pytest.mark.cluster]

BLOCK, LENGTH, PROMPTS = 128 << 10, 32, 16
LAYOUT = make_layout(BLOCK, model="concurrent")
PATIENT_MS = 30_000


@pytest.mark.parametrize("source", ["disk", "shared", "peer's disk"])
@pytest.mark.long
def test_concurrent_reads_after_a_restart_miss_nothing(tmp_path: Path, source: str) -> None:
    tier = "shared" if source == "shared" else "disk"
    place = {"shared.url": tmp_path} if tier == "shared" else {"disk.path": tmp_path, "disk.capacity": "128MiB"}
    prompts = [new_keys(LENGTH) for _ in range(PROMPTS)]
    with Cluster() as cluster:
        agent = cluster.launch(capacity="16MiB", settings=place | {f"{tier}.write": "through"}).ready()
        cache = agent.open(LAYOUT)
        for n, prompt in enumerate(prompts, 1):
            assert all(cache.put(prompt, blocks_of(prompt, BLOCK), deadline_ms=PATIENT_MS))
            eventually(lambda n=n: agent.metric(f"p2pkv_{tier}_written_blocks_total") == n * LENGTH, 30.0)
        assert agent.terminate() == 0
        agent.launch()
        agent.ready()
        if source == "peer's disk":
            agent = cluster.launch(capacity="16MiB", seeds=[agent.address]).ready()
        client = agent.client()
        cache = client.open(LAYOUT)
        visible(cache, [key for prompt in prompts for key in prompt])

        def get(prompt: list[bytes]) -> list[Status]:
            out = [bytearray(BLOCK) for _ in prompt]
            statuses = cache.get_statuses(prompt, out, PATIENT_MS)
            assert set(statuses) != {Status.OK} or out == blocks_of(prompt, BLOCK)
            return statuses

        fd = memfd.create("engine")
        os.ftruncate(fd, PROMPTS * LENGTH * BLOCK)
        region = cache.map_region(fd, slots=PROMPTS * LENGTH)
        os.close(fd)
        outcomes: Counter[tuple[str, Status]] = Counter()
        for _ in range(2):  # the second round begins with some of the blocks in memory
            jobs = {
                cache.load(prompt, region, list(range(n * LENGTH, (n + 1) * LENGTH)), deadline_ms=PATIENT_MS)
                for n, prompt in enumerate(prompts)
            }
            while jobs:
                for result in client.poll(timeout_ms=1_000):
                    jobs.remove(result.job_id)
                    outcomes.update(("load", Status(each)) for each in result.statuses)
            with ThreadPoolExecutor(PROMPTS) as threads:
                outcomes.update(("get", each) for statuses in threads.map(get, prompts) for each in statuses)
        assert outcomes == {(way, Status.OK): 2 * PROMPTS * LENGTH for way in ("load", "get")}
