"""The placement of the arena's pages on two NUMA nodes. ``make test-rdma`` runs these tests in a virtual machine."""

import asyncio
import ctypes
import errno
import os
import struct
from contextlib import closing
from pathlib import Path

import pytest

from p2pkv.agent.tiers.prefault import Prefaulter
from p2pkv.keeper.kept import KeptFiles
from p2pkv.keeper.protocol import Create
from p2pkv.store import numa
from p2pkv.store.arena import Arena
from tests.cluster.agents import eventually
from tests.rdma.commands import run, unconfined

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.skipif("TEST_VM" not in os.environ, reason="CHANGES KERNEL SETTINGS: run `make test-rdma`"),
]

SIZE = 64 << 20
EVEN = pytest.approx({0: SIZE / 2, 1: SIZE / 2}, rel=0.15)
MBIND, SET_MEMPOLICY, MPOL_BIND = 237, 238, 2
PR_SET_SECCOMP, SECCOMP_MODE_FILTER = 22, 2
LIBC = ctypes.CDLL(None)


def seccomp():
    """Make mbind fail with EPERM, as in a container without CAP_SYS_NICE."""
    load_call, skip_unless_mbind = (0x20, 0, 0, 0), (0x15, 0, 1, MBIND)
    refuse, allow = (0x06, 0, 0, 0x50000 | errno.EPERM), (0x06, 0, 0, 0x7FFF0000)
    steps = [struct.pack("HBBI", *step) for step in (load_call, skip_unless_mbind, refuse, allow)]
    program = ctypes.create_string_buffer(b"".join(steps))
    assert not LIBC.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, struct.pack("HP", len(steps), ctypes.addressof(program)))


def membind():
    assert not LIBC.syscall(SET_MEMPOLICY, MPOL_BIND, struct.pack("Q", 1 << 1), 64)


def cpunodebind():
    os.sched_setaffinity(0, {1})


def cpuset():
    group = Path("/sys/fs/cgroup/node1")
    (group.parent / "cgroup.subtree_control").write_text("+cpuset")
    group.mkdir()
    (group / "cpuset.mems").write_text("1")
    (group / "cgroup.procs").write_text("0")


def reserve_huge_pages(*sizes):
    for node, size in enumerate(sizes):
        Path(f"/sys/devices/system/node/node{node}/hugepages/hugepages-2048kB/nr_hugepages").write_text(str(size >> 21))


@pytest.fixture(autouse=True)
def _huge_pages():
    reserve_huge_pages(SIZE, SIZE)
    yield
    reserve_huge_pages(0, 0)


def keeper(pages):
    with closing(KeptFiles()) as files:
        files.create(Create("label", SIZE, pages))
        eventually(lambda: files.tick() or files.descriptors(), 300)
        return numa.measure(files.descriptors()[0], SIZE)


def agent(pages, wanted="100%", lock=False):
    async def start():
        prefaulter = Prefaulter(Arena.create(SIZE, huge=pages), wanted)
        if lock:
            prefaulter.lock()
        prefaulter.start()
        await prefaulter._task
        return prefaulter.numa_bytes, prefaulter.numa_problem

    return asyncio.run(start())


@pytest.mark.parametrize("pages", ["none", "thp", "huge"])
@pytest.mark.parametrize("confine", [unconfined, seccomp])
def test_a_keeper_interleaves_its_arena(confine, pages):
    assert run(confine, keeper, pages) == EVEN


@pytest.mark.parametrize("confine", [membind, cpunodebind, cpuset])
def test_the_operators_placement_is_kept(confine):
    assert run(confine, keeper, "thp") == {1: SIZE}


@pytest.mark.parametrize(
    ("confine", "wanted", "lock"), [(seccomp, "100%", False), (seccomp, "0", True), (unconfined, "0", True)]
)
def test_an_agent_interleaves_its_arena(confine, wanted, lock):
    assert run(confine, agent, "thp", wanted, lock) == (EVEN, "")


def test_refused_mbind_is_reported_without_prefaulting():
    assert "mbind failed (Operation not permitted)" in run(seccomp, agent, "thp", "0")[1]


def test_a_full_node_is_reported():
    reserve_huge_pages(SIZE, 0)
    assert "100% on node 0, 0% on node 1" in agent("huge")[1]
