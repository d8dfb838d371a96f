"""Tests for a real agent's eviction policies and request trace recording."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from p2pkv.bench.trace import read
from p2pkv.client.cache import Cache
from tests.cluster.agents import Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.commands import command, tokens  # noqa: F401

pytestmark = [pytest.mark.cluster]

SIZE = 262_144


def request_prompt(cache: Cache, keys: list[bytes]) -> int:
    """Look up a prompt and store its missing blocks, as an engine does. Return the number of local hits."""
    here = cache.match(keys).local
    assert all(cache.put(keys[here:], blocks_of(keys[here:], SIZE), deadline_ms=30_000))
    return here


@pytest.mark.parametrize("policy", ["ours", "lru"])
@pytest.mark.long
def test_reused_prompts_outlive_one_off_prompts(cluster: Cluster, policy: str) -> None:
    """The arena holds 256 blocks."""
    [agent] = cluster.start(settings={"store.capacity": "64MiB", "store.eviction": policy})
    cache, conversation = agent.open(make_layout(SIZE)), new_keys(30)
    found = [request_prompt(cache, conversation)]
    for _ in range(20):
        for _ in range(20):
            request_prompt(cache, new_keys(15))
        found.append(request_prompt(cache, conversation))
    assert agent.metric("p2pkv_evictions_total") > 4_000
    assert sum(found[11:]) >= 0.95 * 10 * 30 if policy == "ours" else not any(found), found


def test_recorded_trace_can_be_simulated(cluster: Cluster, tokens: Path, tmp_path: Path) -> None:  # noqa: F811
    [agent] = cluster.start(settings={"http.tokens": tokens})
    trace, keys = tmp_path / "trace.jsonl.gz", new_keys(8)
    refused = command("record", str(trace), "--for", "1s", agent=agent)
    assert refused.returncode == 2 and "needs an API token" in refused.stderr and not trace.exists()
    environment = os.environ | {"P2PKV_HTTP_PORT": str(agent.http_port), "P2PKV_HTTP_TOKENS": str(tokens)}
    recording = subprocess.Popen(
        [sys.executable, "-m", "p2pkv.cli", "record", str(trace)], env=environment, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip
    eventually(trace.exists, 30)
    cache = agent.open(make_layout(SIZE))
    for length in (5, 8, 8):
        request_prompt(cache, keys[:length])
    recording.send_signal(signal.SIGINT)
    output, errors = recording.communicate(timeout=60)
    assert (recording.returncode, output) == (0, f"{trace}: 3 requests.\n"), errors
    assert trace.stat().st_mode & 0o777 == 0o600
    requests = read(trace)
    assert [request.chain for request in requests] == [list(range(5)), list(range(8)), list(range(8))]
    again = command("record", str(trace), "--for", "1s", agent=agent, P2PKV_HTTP_TOKENS=str(tokens))
    assert again.returncode == 2 and "File exists" in again.stderr
    simulated = command("sim-cache", "--trace", str(trace), "--sizes", "100%", "--json")
    assert json.loads(simulated.stdout)["rows"][0]["hit_percent"]["lru"] > 0


def test_prompts_lose_their_end_after_direct_reads_and_if_they_exceed_the_arena(cluster: Cluster) -> None:
    """The arena holds 1,024 blocks."""
    [agent] = cluster.start(capacity="4MiB")
    cache, prompts = agent.open(make_layout(4096)), [new_keys(150) for _ in range(12)]
    for keys in prompts:
        cache.match(keys)
        assert all(cache.put(keys, [bytes(4096)] * 150, deadline_ms=30_000))
        if keys in prompts[:4]:  # before the policy has selected any victim
            cache.get_into(keys, [bytearray(4096)] * 150)
    assert [each.present.count("local") - each.local for each in map(cache.match, prompts)] == [0] * 12
    keys = new_keys(2_000)
    assert all(cache.put(keys, [bytes(4096)] * 2_000, deadline_ms=30_000))
    assert 768 <= cache.match(keys).local <= 1_024


def test_long_prompts_are_written_through_whole(cluster: Cluster, tmp_path: Path) -> None:
    """Each prompt fills more than half of the arena."""
    disk = {"disk.path": tmp_path / "disk", "disk.capacity": "128MiB", "disk.write": "through"}
    [agent] = cluster.start(capacity="16MiB", settings=disk)
    cache, prompts = agent.open(make_layout(65_536)), [new_keys(150) for _ in range(5)]
    for count, keys in enumerate(prompts, 1):
        cache.match(keys)
        for part in keys[:128], keys[128:]:
            assert all(cache.put(part, [bytes(65_536)] * len(part), deadline_ms=30_000))
        agent.wait_for_counter("p2pkv_disk_written_blocks_total", 150 * count)
    assert [cache.match(keys).anywhere for keys in prompts] == [150] * 5
