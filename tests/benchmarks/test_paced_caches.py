"""The host memory that p2pkv's agent gets beside the offloading connector's pool. No process is started."""

import re

import pytest

from p2pkv.bench.fleet.layouts import FULL_SIZE, Kind
from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.paced.caches import CACHES, Node
from p2pkv_benchmarks.paced.engines import EngineSizes

MEMORY_BYTES = 192_000 * 256


def agent_setting(directory, kind, name, memory_bytes=MEMORY_BYTES):
    layout = FULL_SIZE[kind].scaled(1 / 8)
    node = Node(
        python="python",
        directory=directory,
        address="10.0.0.1",
        seeds=[],
        coordinator="10.0.0.2",
        memory_bytes=memory_bytes,
        engine=EngineSizes(20_000, 128_000, 1_024, layout.block_tokens, layout=layout),
        connector=Connector.TIER,
        settings={},
        ssd=None,
        publishes_events=False,
        to_scale=True,
        keeper=False,
    )
    command = " ".join(CACHES["p2pkv"].setup(node).daemon)
    return int(re.search(rf"{name}[= ](\d+)", command)[1])


@pytest.mark.parametrize(
    ("kind", "pool_bytes"), [(Kind.DENSE, 5_767_168), (Kind.WINDOW, 9_043_968), (Kind.STATE, 7_340_032)]
)
def test_the_pool_of_all_groups_counts_as_host_memory(tmp_path, kind, pool_bytes):
    # The sizes are those of the files that such engines create in /dev/shm.
    assert MEMORY_BYTES - agent_setting(tmp_path, kind, "capacity") == pool_bytes


@pytest.mark.parametrize("kind", [Kind.DENSE, Kind.WINDOW])
@pytest.mark.parametrize("memory_bytes", [MEMORY_BYTES // 3, MEMORY_BYTES])
def test_an_extent_holds_whole_chunks(tmp_path, kind, memory_bytes):
    chunk_bytes = 64 << 10
    assert agent_setting(tmp_path, kind, "store.extent", memory_bytes) % chunk_bytes == 0
