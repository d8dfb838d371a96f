"""Check every transport against the rules in :mod:`p2pkv.transport.base`.

``nixl`` is NIXL with its defaults, which on one host copies memory with a single system call. ``nixl-tcp`` is NIXL over
its own TCP, where the owner's process takes part in every read.
"""

from __future__ import annotations

import asyncio
import importlib.util
import mmap
import os
import socket
import time
from collections.abc import AsyncIterator, Sequence

import pytest
import pytest_asyncio
import xxhash

from p2pkv import _native, memfd
from p2pkv.transport.nixl.worker import SETTLE_S
from p2pkv.transport.tcp.transport import TcpTransport
from p2pkv.types import Status
from p2pkv.wire.frame import HEADER
from p2pkv.wire.peer import CODEC, GOT_RECORD, Get, Release
from tests.cluster.agents import FOREVER_MS, make_layout, until
from tests.cluster.blocks import block_of, new_keys
from tests.contract.node import Node, Pulled, meeting

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(90)]

HAVE_NIXL = any(importlib.util.find_spec(name) for name in ("nixl_cu12", "nixl_cu13"))
NIXL_MARKS = [
    pytest.mark.nixl,
    pytest.mark.skipif(not HAVE_NIXL, reason="NIXL IS NOT INSTALLED (make nixl): the contract is not tested over it"),
]
KINDS = ["tcp", pytest.param("nixl", marks=NIXL_MARKS), pytest.param("nixl-tcp", marks=NIXL_MARKS)]

SMALL = make_layout(4_096)
MIDDLE = make_layout(65_536)
MIB = make_layout(1 << 20)
ODD = make_layout((5 << 20) + 13)
RECONNECT_ATTEMPTS = 20


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=KINDS)
async def nodes(request: pytest.FixtureRequest) -> AsyncIterator[tuple[Node, Node]]:
    """An owner and a reader that is connected to it."""
    async with meeting(Node(request.param), Node(request.param)) as both:
        yield both


@pytest.fixture
def owner(nodes: tuple[Node, Node]) -> Node:
    return nodes[0]


@pytest.fixture
def reader(nodes: tuple[Node, Node]) -> Node:
    return nodes[1]


def put(owner: Node, layout: object, count: int) -> list[bytes]:
    keys = new_keys(count)
    for key in keys:
        owner.put(layout, key, block_of(key, layout.block_bytes))  # type: ignore[arg-type, attr-defined]
    return keys


def drop(owner: Node, layout: object, keys: Sequence[bytes]) -> None:
    for key in keys:
        owner.store.delete(layout.namespace, key)  # type: ignore[attr-defined]


def all_right(reader: Node, keys: Sequence[bytes], pulled: Pulled) -> bool:
    """Return whether every block is OK, settled once, and committed with the right checksum and content."""
    expected = [block_of(key, slot.length) for key, slot in zip(keys, pulled.slots, strict=True)]
    assert pulled.statuses == [Status.OK] * len(keys), (pulled.statuses, pulled.result.reason)
    assert pulled.came == list(range(len(keys)))
    assert [slot.checksum for slot in pulled.slots] == [xxhash.xxh3_128_digest(content) for content in expected]
    assert not pulled.unsafe
    assert pulled.result.bytes_moved == sum(map(len, expected))
    return [reader.bytes_at(slot) for slot in pulled.slots] == expected


@pytest.mark.parametrize(
    ("layout", "count"),
    [(SMALL, 1), (SMALL, 300), (MIDDLE, 1), (MIDDLE, 65), (MIB, 1), (MIB, 16), (ODD, 1), (ODD, 5)],
    ids=["4KiB", "4KiB-x300", "64KiB", "64KiB-x65", "1MiB", "1MiB-x16", "5MiB+13", "5MiB+13-x5"],
)
async def test_pull_delivers_every_byte_of_every_block(owner: Node, reader: Node, layout: object, count: int) -> None:
    keys = put(owner, layout, count)
    pulled = await reader.pull(owner.id, layout, keys)  # type: ignore[arg-type]
    assert all_right(reader, keys, pulled)
    reader.forget(pulled)
    drop(owner, layout, keys)


async def test_blocks_that_the_owner_does_not_have_are_misses(owner: Node, reader: Node) -> None:
    owner.namespace(MIDDLE)
    pulled = await reader.pull(owner.id, MIDDLE, new_keys(5))
    assert pulled.statuses == [Status.MISS] * 5
    assert not pulled.came
    assert owner.source.leases == 0
    reader.forget(pulled)


async def test_a_miss_does_not_shift_its_neighbours(owner: Node, reader: Node) -> None:
    held, absent = put(owner, MIDDLE, 4), new_keys(4)
    keys = [key for both in zip(absent, held, strict=True) for key in both]
    pulled = await reader.pull(owner.id, MIDDLE, keys)
    assert pulled.statuses == [Status.MISS, Status.OK] * 4
    for key, place in list(zip(keys, pulled.slots, strict=True))[1::2]:
        assert reader.bytes_at(place) == block_of(key, MIDDLE.block_bytes)
    reader.forget(pulled)
    drop(owner, MIDDLE, held)


async def test_unknown_namespace_delivers_nothing(owner: Node, reader: Node) -> None:
    pulled = await reader.pull(owner.id, make_layout(65_536, model="nobody has this"), new_keys(3))
    assert Status.OK not in pulled.statuses and not pulled.unsafe
    reader.forget(pulled)


@pytest.mark.parametrize("length", [4_096, 131_072])
async def test_a_block_of_another_length_is_not_taken(owner: Node, reader: Node, length: int) -> None:
    """Nothing is written outside the destination, and the owner remains usable."""
    keys = put(owner, MIDDLE, 2)
    pulled = await reader.pull(owner.id, MIDDLE, keys, length=length)
    assert Status.OK not in pulled.statuses, pulled.statuses
    assert not pulled.came
    again = await reader.pull(owner.id, MIDDLE, keys)
    assert all_right(reader, keys, again)
    reader.forget(pulled)
    reader.forget(again)
    drop(owner, MIDDLE, keys)


async def test_busy_owner_reports_busy_and_can_be_retried(owner: Node, reader: Node) -> None:
    """The owner is busy because this reader has exhausted its lease quota."""
    keys = put(owner, MIDDLE, 3)
    await until(lambda: owner.source.leases == 0, 10.0)  # otherwise the previous test's leases could end meanwhile
    reader.transport.peer_gone(owner.id)
    with owner.spent(reader.id, MIDDLE, keys[0]):
        refused = await reader.pull(owner.id, MIDDLE, keys, deadline_s=FOREVER_MS / 1000)
    assert refused.statuses == [Status.BUSY] * 3
    assert reader.transport.setup_s(owner.id) == 0.0, "the connection is kept"
    again = await reader.pull(owner.id, MIDDLE, keys)
    assert all_right(reader, keys, again)
    reader.forget(refused)
    reader.forget(again)
    drop(owner, MIDDLE, keys)


async def test_blocks_over_the_lease_quota_are_busy_not_missing(owner: Node, reader: Node) -> None:
    """The quota is half of the arena; see ``Node``."""
    absent, held = new_keys(1), put(owner, MIB, 2)
    pulled = await reader.pull(owner.id, MIB, absent + held * 25)
    assert pulled.statuses[0] is Status.MISS and set(pulled.statuses[1:]) == {Status.OK, Status.BUSY}
    reader.forget(pulled)
    drop(owner, MIB, held)


async def test_a_byte_that_changed_after_put_is_rejected_and_its_neighbours_are_not(owner: Node, reader: Node) -> None:
    keys = new_keys(5)
    places = [owner.put(MIDDLE, key, block_of(key, MIDDLE.block_bytes)) for key in keys]
    owner.arena.view(places[2].offset + 40_000, 1)[0] ^= 1
    pulled = await reader.pull(owner.id, MIDDLE, keys)
    assert pulled.statuses == [Status.OK, Status.OK, Status.REJECTED, Status.OK, Status.OK]
    assert pulled.came == [0, 1, 3, 4]
    reader.forget(pulled)
    drop(owner, MIDDLE, keys)


async def test_a_slot_that_is_reused_behind_the_lease_is_rejected(owner: Node, reader: Node) -> None:
    """Simulates an expired lease: the response names one block, but the slot holds another by the time it is read."""
    keys = new_keys(4)
    places = [owner.put(MIDDLE, key, block_of(key, MIDDLE.block_bytes)) for key in keys]
    with owner.overwritten(places[1::2]):
        pulled = await reader.pull(owner.id, MIDDLE, keys)
    assert pulled.statuses == [Status.OK, Status.REJECTED] * 2
    reader.forget(pulled)
    drop(owner, MIDDLE, keys)


async def test_blocks_are_pinned_during_the_read_and_released_afterwards(owner: Node, reader: Node) -> None:
    keys = put(owner, MIDDLE, 8)
    seen: list[int] = []
    owner.source.on_pin = lambda _: seen.append(owner.store.stats().leases)
    given = 0 if owner.server is None else owner.server.leases_given
    try:
        pulled = await reader.pull(owner.id, MIDDLE, keys)
    finally:
        owner.source.on_pin = lambda _: None
    assert all_right(reader, keys, pulled)
    if owner.server is None:
        assert seen == [1]
    else:
        assert owner.server.leases_given - given == 1
    await until(lambda: owner.source.leases == 0, 10.0)
    reader.forget(pulled)
    drop(owner, MIDDLE, keys)


async def test_blocks_are_held_for_as_long_as_a_slow_reader_takes(owner: Node, reader: Node) -> None:
    """A real pull ends too quickly to observe, so the test reads from a plain socket."""
    if owner.server is None:
        pytest.skip("over NIXL the owner does not see how far a read is; the test above has looked at its lease")
    assert isinstance(owner.transport, TcpTransport)
    keys = put(owner, MIB, 8)
    want = HEADER.size + 8 * GOT_RECORD.size + 8 * MIB.block_bytes
    loop = asyncio.get_running_loop()
    here, there = socket.socketpair()
    with here:
        here.setblocking(False)
        there.setblocking(False)
        owner.transport.accept(there, reader.id)
        await loop.sock_sendall(here, CODEC.encode(Get(MIB.namespace, keys, FOREVER_MS)))
        got = await loop.sock_recv(here, 1)
        while len(got) < want:
            assert owner.store.stats().leases == 1
            got += await loop.sock_recv(here, 1 << 20)
        assert got[-MIB.block_bytes :] == block_of(keys[-1], MIB.block_bytes)
        assert owner.store.stats().leases == 1, "what was sent may lie in the socket by reference"
        await loop.sock_sendall(here, CODEC.encode(Release(0)))
        await until(lambda: owner.store.stats().leases == 0, 10.0)
    drop(owner, MIB, keys)


async def test_a_pull_without_time_ends_at_once(owner: Node, reader: Node) -> None:
    keys = put(owner, MIB, 8)
    pulled = await reader.pull(owner.id, MIB, keys, deadline_s=0.0001)
    assert len(pulled.statuses) == 8
    for index in pulled.came:
        assert reader.bytes_at(pulled.slots[index]) == block_of(keys[index], MIB.block_bytes)
    if pulled.unsafe:
        await until(lambda: pulled.result.token in reader.cleared, 10.0)
    again = await reader.pull(owner.id, MIB, keys)
    assert all_right(reader, keys, again)
    reader.forget(pulled)
    reader.forget(again)
    drop(owner, MIB, keys)


async def test_safe_slots_are_not_written_after_the_pull(owner: Node, reader: Node) -> None:
    """Pulls time out at every stage. Their safe slots are refilled and must stay unchanged."""
    keys = put(owner, MIB, 24)
    for deadline_s in (0.001, 0.002, 0.004, 0.008, 0.016, 0.032):
        pulled = await reader.pull(owner.id, MIB, keys, deadline_s=deadline_s)
        assert not {i for i, status in enumerate(pulled.statuses) if status is Status.OK} & pulled.unsafe
        safe = [slot for i, slot in enumerate(pulled.slots) if i not in pulled.unsafe | pulled.given_up]
        for place in safe:
            reader.arena.view(place.offset, place.length)[:] = b"\x77" * place.length
        again = await reader.pull(owner.id, MIB, keys)  # gives late writes time to arrive
        assert all_right(reader, keys, again)
        for place in safe:
            assert reader.bytes_at(place) == b"\x77" * place.length, "written to after the pull had ended"
        if pulled.unsafe:
            await until(lambda p=pulled: p.result.token in reader.cleared, 10.0)  # type: ignore[misc]
        reader.forget(again)
        reader.forget(pulled)
    drop(owner, MIB, keys)


async def test_blocks_are_also_copied_to_their_places(owner: Node, reader: Node) -> None:
    """Only verified blocks are reported as placed. A block without a place is still committed."""
    keys, size = put(owner, MIB, 6), MIB.block_bytes
    spoilt = owner.store.lookup(MIB.namespace, keys[3])
    assert spoilt is not None
    owner.arena.view(spoilt.offset + 500_000, 1)[0] ^= 1
    region = bytearray(b"\xdd" * 6 * size)
    base = _native.address_of(region)
    places = [base + 5 * size, 0, base + 3 * size, base + 2 * size, base + size, base]
    pulled = await reader.pull(owner.id, MIB, keys, places=places)
    assert pulled.came == [0, 1, 2, 4, 5] and pulled.placed == {0, 2, 4, 5}
    for i in pulled.came:
        assert reader.bytes_at(pulled.slots[i]) == block_of(keys[i], size)
    for i in pulled.placed:
        assert region[places[i] - base :][:size] == block_of(keys[i], size)
    assert region[4 * size : 5 * size] == b"\xdd" * size, "nobody wanted anything there"
    reader.forget(pulled)
    drop(owner, MIB, keys)


async def test_invalid_place_does_not_lose_the_block(owner: Node, reader: Node) -> None:
    """The engine's file was truncated, so its pages are inaccessible."""
    keys, size = put(owner, MIB, 3), MIB.block_bytes
    fd = memfd.create("test-region")
    os.ftruncate(fd, 3 * size)
    region = mmap.mmap(fd, 3 * size)
    os.ftruncate(fd, size + size // 2)
    base = _native.address_of(region)
    pulled = await reader.pull(owner.id, MIB, keys, places=[base + i * size for i in range(3)])
    assert all_right(reader, keys, pulled) and pulled.placed == {0}
    assert region[:size] == block_of(keys[0], size)
    region.close()
    os.close(fd)
    reader.forget(pulled)
    drop(owner, MIB, keys)


async def test_nothing_is_placed_after_the_deadline(owner: Node, reader: Node) -> None:
    """Pulls time out mid-transfer, and the engine's memory is reused immediately."""
    keys, size = put(owner, MIB, 24), MIB.block_bytes
    region = bytearray(24 * size)
    base = _native.address_of(region)
    for deadline_s in (0.001, 0.002, 0.004, 0.008, 0.016, 0.032):
        pulled = await reader.pull(
            owner.id, MIB, keys, deadline_s=deadline_s, places=[base + i * size for i in range(24)]
        )
        for i in pulled.placed:
            assert region[i * size : (i + 1) * size] == block_of(keys[i], size)
        region[:] = b"\x77" * len(region)
        again = await reader.pull(owner.id, MIB, keys)
        assert all_right(reader, keys, again)
        assert region == b"\x77" * len(region), "written to after the pull had ended"
        if pulled.unsafe:
            await until(lambda p=pulled: p.result.token in reader.cleared, 10.0)  # type: ignore[misc]
        reader.forget(again)
        reader.forget(pulled)
    drop(owner, MIB, keys)


async def test_many_pulls_at_once_do_not_mix(owner: Node, reader: Node) -> None:
    groups = [put(owner, MIDDLE, 8) for _ in range(24)]
    done = await asyncio.gather(*(reader.pull(owner.id, MIDDLE, keys) for keys in groups))
    for keys, pulled in zip(groups, done, strict=True):
        assert all_right(reader, keys, pulled)
        reader.forget(pulled)
        drop(owner, MIDDLE, keys)
    await until(lambda: owner.source.leases == 0, 10.0)


async def test_the_same_block_can_be_asked_for_twice(owner: Node, reader: Node) -> None:
    [key] = put(owner, MIDDLE, 1)
    pulled = await reader.pull(owner.id, MIDDLE, [key, key])
    assert all_right(reader, [key, key], pulled)
    reader.forget(pulled)
    drop(owner, MIDDLE, [key])


@pytest.mark.parametrize("kind", KINDS)
async def test_both_can_read_each_other_at_the_same_time(kind: str) -> None:
    async with meeting(Node(kind), Node(kind)) as (owner, reader):
        await owner.meet(reader.id, ("127.0.0.1", reader.network.port))
        there, here = put(owner, MIDDLE, 32), put(reader, MIDDLE, 32)
        pulls = reader.pull(owner.id, MIDDLE, there), owner.pull(reader.id, MIDDLE, here)
        to_here, to_there = await asyncio.gather(*pulls)
        assert all_right(reader, there, to_here)
        assert all_right(owner, here, to_there)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_peer_that_has_disconnected_can_be_read(kind: str) -> None:
    async with meeting(Node(kind), Node(kind)) as (owner, reader):
        await owner.meet(reader.id, ("127.0.0.1", reader.network.port))
        there = put(owner, MIDDLE, 2)
        assert all_right(reader, there, await reader.pull(owner.id, MIDDLE, there))
        reader.transport.peer_gone(owner.id)

        for _ in range(RECONNECT_ATTEMPTS):
            here = put(reader, MIDDLE, 2)
            pulled = await owner.pull(reader.id, MIDDLE, here)
            if pulled.statuses == [Status.OK] * 2:
                break
            await asyncio.sleep(SETTLE_S)  # until then, a failed connection is not replaced
        assert all_right(owner, here, pulled)


async def test_unknown_node_is_unreachable_at_once(reader: Node) -> None:
    pulled = await reader.pull(12_345, MIDDLE, new_keys(2), deadline_s=FOREVER_MS / 1000)
    assert pulled.statuses == [Status.UNREACHABLE] * 2
    reader.forget(pulled)


async def test_forgetting_a_peer_costs_only_a_new_connection(owner: Node, reader: Node) -> None:
    keys = put(owner, MIDDLE, 2)
    for _ in range(3):
        pulled = await reader.pull(owner.id, MIDDLE, keys)
        assert all_right(reader, keys, pulled)
        reader.forget(pulled)
        reader.transport.peer_gone(owner.id)
    drop(owner, MIDDLE, keys)


async def test_setup_time_is_estimated_and_reported_separately(owner: Node, reader: Node) -> None:
    transport, keys = reader.transport, put(owner, MIDDLE, 1)
    transport.peer_gone(owner.id)
    expected_s = transport.setup_s(owner.id)
    assert expected_s > 0.0
    pulled = await reader.pull(owner.id, MIDDLE, keys)
    assert all_right(reader, keys, pulled)
    first, gone_s = pulled.result, pulled.seconds
    assert 0.0 < first.setup_s < gone_s and 0.0 < first.waited_s <= gone_s - first.setup_s
    assert transport.setup_s(owner.id) == 0.0
    reader.forget(pulled)
    transport.peer_gone(owner.id)
    assert 0.0 < transport.setup_s(owner.id) != expected_s, "what was seen has been learnt"
    await transport.prepare(owner.id)
    assert transport.setup_s(owner.id) == 0.0
    pulled = await reader.pull(owner.id, MIDDLE, keys)
    assert all_right(reader, keys, pulled)
    reader.forget(pulled)
    drop(owner, MIDDLE, keys)


async def test_empty_pull_gets_a_response(owner: Node, reader: Node) -> None:
    """Circuit breaker probes rely on this."""
    pulled = await reader.pull(owner.id, MIDDLE, [])
    assert pulled.statuses == [] and pulled.result.waited_s > 0.0
    assert (await reader.pull(12_345, MIDDLE, [])).result.waited_s == 0.0


async def test_preparing_for_a_node_that_cannot_be_reached_does_no_harm(reader: Node) -> None:
    await reader.transport.prepare(12_345)
    assert reader.transport.setup_s(12_345) > 0


async def test_nothing_is_left_behind(owner: Node, reader: Node) -> None:
    """Runs last: the earlier tests must have released every slot, lease and reservation."""
    await until(lambda: owner.source.leases == 0, 12.0)
    for node in (owner, reader):

        def at_rest(node: Node = node) -> bool:
            node.store.expire(time.monotonic())  # leases of departed readers
            stats = node.store.stats()
            return (stats.blocks_writing, stats.blocks_unlisted, stats.blocks_quarantined) == (0, 0, 0)

        await until(at_rest, 12.0)
        node.store.check_integrity()


async def test_null_transport_reports_misses() -> None:
    null = await Node("null").start()
    try:
        pulled = await null.pull(1, MIDDLE, new_keys(3), deadline_s=0.0)
        assert pulled.statuses == [Status.MISS] * 3
        assert not pulled.settled and not pulled.unsafe and pulled.result.bytes_moved == 0
        null.transport.peer_gone(1)
    finally:
        await null.stop()
