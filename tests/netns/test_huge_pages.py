"""Read blocks from a remote arena in reserved huge pages, which the kernel cannot send with zero copy."""

from __future__ import annotations

import pytest

from p2pkv.store.memory import free_huge_pages
from p2pkv_benchmarks.harness.netns import unavailable_reason
from tests.cluster.agents import eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.netns.hosts import Hosts

pytestmark = [pytest.mark.root, pytest.mark.cluster, pytest.mark.timeout(120)]

MIB = make_layout(1 << 20)


def test_another_host_reads_blocks_out_of_reserved_huge_pages() -> None:
    if why := unavailable_reason():
        pytest.skip(f"NO NETWORK NAMESPACES ({why})")
    if free_huge_pages() < 32:
        pytest.skip("no 32 free huge pages are reserved on this host")
    with Hosts(2, **{"store.huge_pages": "huge"}) as hosts:
        hosts.start_all()
        hosts.wait_converged()
        owner, reader = (hosts.agent(host).open(MIB) for host in (0, 1))
        keys = new_keys(8)
        assert all(owner.put(keys, blocks := blocks_of(keys, MIB.block_bytes)))
        eventually(lambda: reader.match(keys).anywhere == len(keys), why="the owner is known")
        buffers = [bytearray(MIB.block_bytes) for _ in keys]
        assert all(reader.get_into(keys, buffers)) and buffers == blocks
