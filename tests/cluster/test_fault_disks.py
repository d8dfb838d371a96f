"""An agent with four disks, of which one fails, hangs, corrupts or is slow. A preloaded library injects the faults."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv.cli.ops.status import DAY_S, disk_lines
from tests.cluster.agents import Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")]

BLOCK = 64 << 10
PROMPT_BLOCKS = 48
LAYOUT = make_layout(BLOCK, model="faulty disks")


class Node:
    """An agent whose arena holds fewer than three prompts, and an engine that stores what it misses."""

    def __init__(self, cluster: Cluster, root: Path) -> None:
        self.cluster = cluster
        self.faulty = root / "d"
        paths = ",".join(str(root / name) for name in "abcd")
        settings = {"disk.path": paths, "disk.capacity": "32MiB", "disk.write": "through", "disk.stop_s": 0}
        self.agent = cluster.launch(capacity="8MiB", settings=settings).ready()
        self.cache = self.agent.open(LAYOUT)

    def fault(self, name: str) -> Path:
        return self.faulty.with_suffix(f".{name}")

    def status(self) -> dict:
        return json.loads(self.agent.http("/v1/status")[1])

    def state(self) -> str:
        return self.status()["disks"][-1]["state"]

    def store(self, keys: list[bytes], first: int = 0) -> list[bytes]:
        self.cache.put(keys[first:], blocks_of(keys[first:], BLOCK), before=keys[:first], deadline_ms=10_000)
        eventually(lambda: not self.agent.metric("p2pkv_disk_waiting_blocks"), 60)
        return keys

    def store_prompts(self, count: int) -> list[list[bytes]]:
        return [self.store(new_keys(PROMPT_BLOCKS)) for _ in range(count)]

    def hit(self, keys: list[bytes]) -> int:
        buffers = [bytearray(BLOCK) for _ in keys]
        count = [*self.cache.get_into(keys, buffers, deadline_ms=2_000), False].index(False)
        assert buffers[:count] == blocks_of(keys[:count], BLOCK)
        return count

    def serve(self, prompts: list[list[bytes]]) -> bool:
        """Request each prompt, and return whether all hit completely."""
        all_hit = True
        for keys in prompts:
            count = self.hit(keys)
            if count < len(keys):
                all_hit = False
                self.store(keys, count)
        return all_hit

    def assert_reported(self, state: str) -> None:
        sentence = f"{self.faulty} is {state}"
        eventually(lambda: any(sentence in finding["text"] for finding in self.status()["findings"]), 60)
        assert self.agent.log().count(sentence) == 1
        assert self.agent.metric("p2pkv_disk_faulty_devices") == 1


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    library = tmp_path / "faulty_disk.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("faulty_disk.c")], check=True)
    with Cluster() as cluster:
        with monkeypatch.context() as patch:
            patch.setenv("LD_PRELOAD", f"{os.environ.get('LD_PRELOAD', '')} {library}".strip())
            started = Node(cluster, tmp_path)
        yield started


def long(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("fault", "recovers"),
    [("fails", False), *(long(fault, True) for fault in ("fails", "corrupts", "hangs", "slow"))],
)
def test_a_disk_with_faulty_reads_costs_each_prompt_one_miss(node: Node, fault: str, recovers: bool) -> None:
    idle, deleted, *prompts = node.store_prompts(8)
    peer = node.cluster.launch(seeds=(node.agent.address,)).ready().open(LAYOUT)

    def promises() -> list[bool]:
        return [cache.match(idle).anywhere == PROMPT_BLOCKS for cache in (node.cache, peer)]

    eventually(lambda: all(promises()), 60)
    node.fault(f"read-{fault}").touch()
    eventually(lambda: node.serve(prompts) and node.state() == "withdrawn", 60)
    eventually(lambda: not any(promises()), 60)
    node.assert_reported("withdrawn")
    if recovers:
        node.cache.delete(deleted)
        node.fault(f"read-{fault}").unlink()
        eventually(lambda: all(promises()), 60)
        eventually(lambda: node.agent.metric("p2pkv_disk_blocks") <= 7 * PROMPT_BLOCKS, 60)
        assert node.hit(idle) == PROMPT_BLOCKS
        assert not any(node.hit([key]) for key in deleted)


def test_a_disk_with_slow_writes_is_avoided_but_still_read(node: Node) -> None:
    [earlier] = node.store_prompts(1)
    node.fault("write-slow").touch()
    eventually(lambda: node.store_prompts(1) and node.state() == "avoided", 60)
    node.assert_reported("avoided")
    assert node.serve([earlier, *node.store_prompts(4)])
    *healthy, slow = (disk["written_bytes"] for disk in node.status()["disks"])
    assert slow < min(healthy)


@pytest.mark.long
def test_a_disk_with_hung_writes_does_not_stop_the_others(node: Node) -> None:
    node.fault("write-hangs").touch()
    keys = new_keys(PROMPT_BLOCKS)
    node.cache.put(keys, blocks_of(keys, BLOCK))
    node.assert_reported("avoided")
    eventually(lambda: node.agent.metric("p2pkv_disk_blocks") == PROMPT_BLOCKS, 60)
    deleted = keys
    assert all(node.cache.delete(deleted))
    for _ in range(20):
        expected = node.agent.metric("p2pkv_disk_written_blocks_total") + PROMPT_BLOCKS
        keys = new_keys(PROMPT_BLOCKS)
        node.cache.put(keys, blocks_of(keys, BLOCK))
        eventually(lambda count=expected: node.agent.metric("p2pkv_disk_written_blocks_total") >= count, 60)
    node.fault("write-hangs").unlink()
    eventually(lambda: node.state() == "ok", 60)
    assert not any(node.cache.match(deleted).present)


def test_status_shows_the_bytes_written_per_day(node: Node) -> None:
    node.store_prompts(1)
    report = eventually(lambda: node.status()["uptime_s"] >= 1 and node.status(), 60)
    per_day = sum(disk["written_bytes_per_day"] for disk in report["disks"])
    assert per_day == pytest.approx(PROMPT_BLOCKS * BLOCK * DAY_S / report["uptime_s"], rel=0.3)
    assert disk_lines(report)[0].endswith("per day projected")

    report["uptime_s"] = 2 * DAY_S
    report["disks"][-1] |= {"written_bytes_per_day": 6 * 10**12, "file_system_bytes": 4 * 10**12}
    lines = disk_lines(report)
    assert lines[0].endswith("per day on average")
    assert lines[-1] == f"{node.faulty}: ok, 5.5 TiB per day (1.50 DWPD)"
