"""The transport rules when the owner dies or stalls, or data is corrupted: real processes, signals and a proxy."""

from __future__ import annotations

import asyncio
import importlib.util
from collections.abc import AsyncIterator, Callable, Sequence

import pytest
import pytest_asyncio
import xxhash

from p2pkv.transport.base import CancelToken, PullRequest, PullResult
from p2pkv.types import Status
from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, make_layout, until
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.proxy import Proxy
from tests.contract.node import Node, Pulled

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(120)]

HAVE_NIXL = any(importlib.util.find_spec(name) for name in ("nixl_cu12", "nixl_cu13"))
NIXL_MARKS = [
    pytest.mark.nixl,
    pytest.mark.skipif(not HAVE_NIXL, reason="NIXL IS NOT INSTALLED (make nixl): its faults are not tested"),
]
TCP = "tcp"
NIXL = pytest.param("nixl", marks=NIXL_MARKS)
NIXL_TCP = pytest.param("nixl-tcp", marks=NIXL_MARKS)
PATIENT_S = FOREVER_MS / 1000
"""A long deadline, for pulls that must end for another reason."""
MIB = make_layout(1 << 20)
MARK = b"\x77" * MIB.block_bytes
COUNT = 40
ATTEMPTS = 30
"""Attempts to interrupt a read, which may finish before the signal arrives."""


def owner_options(kind: str) -> dict[str, object]:
    over_tcp = {"transport.nixl_tls": "tcp", "transport.nixl_devices": "lo"}
    return {
        "transport": kind.partition("-")[0],
        "capacity": "192MiB",
        "http_on": False,
        "settings": over_tcp if kind == "nixl-tcp" else {},
    }


class Scene:
    """A real agent that owns blocks, and a bare node in this process that reads them."""

    def __init__(self, kind: str, cluster: Cluster) -> None:
        self.kind = kind
        self.cluster = cluster
        self.reader = Node(kind)
        self.keys = new_keys(COUNT)
        self.cancel = CancelToken()

    async def set_up_owner(self) -> None:
        """Start an owner that has the blocks, and connect to it."""
        loop = asyncio.get_running_loop()
        self.owner: AgentProcess = (
            await loop.run_in_executor(None, lambda: self.cluster.start(1, **owner_options(self.kind)))
        )[0]
        await loop.run_in_executor(None, self._put)
        await self.reader.meet(self.node, ("127.0.0.1", self.owner.peer_port))

    async def set_up(self) -> None:
        await self.reader.start()
        await self.set_up_owner()

    def _put(self) -> None:
        cache = self.owner.open(MIB)
        assert all(cache.put(self.keys, blocks_of(self.keys, MIB.block_bytes), deadline_ms=20_000))

    @property
    def node(self) -> int:
        return int(self.owner.node, 16)

    async def pull(self, deadline_s: float = 20.0, count: int = COUNT) -> Pulled:
        keys = self.keys[:count]
        return await self.reader.pull(self.node, MIB, keys, deadline_s=deadline_s, call_off=self.cancel)

    def right(self, pulled: Pulled) -> list[int]:
        """Return the indices of the OK blocks, after checking their content."""
        good = [i for i, status in enumerate(pulled.statuses) if status is Status.OK]
        assert pulled.came == good
        for i in good:
            expected = block_of(self.keys[i], MIB.block_bytes)
            assert self.reader.bytes_at(pulled.slots[i]) == expected, "WRONG BYTES"
            assert pulled.slots[i].checksum == xxhash.xxh3_128_digest(expected)
        return good

    def fill(self, pulled: Pulled) -> list[int]:
        """Overwrite the slots that the transport reports as safe, and return their positions."""
        safe = [i for i in range(len(pulled.slots)) if i not in pulled.unsafe | pulled.given_up]
        for i in safe:
            self.reader.arena.view(pulled.slots[i].offset, MIB.block_bytes)[:] = MARK
        return safe

    def written(self, pulled: Pulled) -> set[int]:
        """Positions of slots that have been written to since they were filled."""
        kept = set(range(len(pulled.slots))) - pulled.given_up
        return {i for i in kept if self.reader.bytes_at(pulled.slots[i]) != MARK}

    async def interrupted(self, interrupt: Callable[[], object], deadline_s: float) -> Pulled:
        """Return a pull that ``interrupt()`` interrupted after its first block and before its last."""
        for _ in range(ATTEMPTS):
            self.cancel = CancelToken()
            pulled, begun = await self._pull_and(interrupt, deadline_s)
            if begun and len(self.right(pulled)) < COUNT:
                return pulled
            if not begun and pulled.unsafe:  # the machine was too busy for a first block
                await until(lambda p=pulled: p.result.token in self.reader.cleared, 30.0)  # type: ignore[misc]
            self.reader.forget(pulled)
            if self.owner.alive:
                self.owner.continue_tree()
                await self.heard()
            else:
                await self.set_up_owner()
        pytest.fail(f"{ATTEMPTS} reads ended without being interrupted: nothing was tested")

    async def heard(self) -> None:
        """Wait until the reader sees the owner as alive again after a stall."""
        await until(lambda: (peer := self.reader.network.peer(self.node)) is not None and peer.alive, 15.0)

    async def _pull_and(self, interrupt: Callable[[], object], deadline_s: float) -> tuple[Pulled, bool]:
        """Pull, and call ``interrupt`` once the first block has arrived. Also return whether one did."""
        original = self.reader.transport.pull
        interrupted = False

        async def watched(request: PullRequest) -> PullResult:
            on_news = request.on_progress

            def on_news_too(indices: Sequence[int], statuses: bytes, placed: bytes, moved_bytes: int) -> None:
                nonlocal interrupted
                on_news(indices, statuses, placed, moved_bytes)
                if indices and not interrupted:
                    interrupted = True
                    asyncio.get_running_loop().call_soon(interrupt)

            return await original(request._replace(on_progress=on_news_too))

        self.reader.transport.pull = watched  # type: ignore[method-assign]
        try:
            pulled = await self.pull(deadline_s)
        finally:
            self.reader.transport.pull = original  # type: ignore[method-assign]
        return pulled, interrupted


@pytest_asyncio.fixture
async def scene(request: pytest.FixtureRequest, cluster: Cluster) -> AsyncIterator[Scene]:
    made = Scene(request.param, cluster)
    try:
        await made.set_up()
        yield made
    finally:
        for agent in cluster.agents:
            agent.end()
        await made.reader.stop()


@pytest.mark.parametrize("scene", [TCP, NIXL, NIXL_TCP], indirect=True)
async def test_an_owner_that_was_killed_is_a_miss_well_before_the_deadline(scene: Scene) -> None:
    first = await scene.pull(count=4)
    assert len(scene.right(first)) == 4
    scene.owner.kill()
    second = await scene.pull(deadline_s=PATIENT_S)
    assert set(second.statuses) <= {Status.UNREACHABLE, Status.TIMEOUT}
    third = await scene.pull(deadline_s=PATIENT_S)
    assert Status.OK not in third.statuses


@pytest.mark.parametrize("scene", [TCP, NIXL, NIXL_TCP], indirect=True)
async def test_an_owner_that_is_killed_in_mid_read_gives_no_wrong_byte(scene: Scene) -> None:
    def kill_current_owner() -> None:
        scene.owner.kill()  # an attempt that comes too late replaces the owner

    pulled = await scene.interrupted(kill_current_owner, 5.0)
    assert {Status.OK, Status.UNREACHABLE, Status.TIMEOUT, Status.REJECTED} >= set(pulled.statuses)
    if pulled.unsafe:
        await until(lambda: pulled.result.token in scene.reader.cleared, 15.0)


@pytest.mark.parametrize("scene", [TCP, NIXL, NIXL_TCP], indirect=True)
async def test_stalled_owner_costs_no_more_than_the_deadline(scene: Scene) -> None:
    assert len(scene.right(await scene.pull(count=2))) == 2
    scene.owner.stop_tree()
    pulled = await scene.pull(deadline_s=1.0)
    scene.right(pulled)
    scene.owner.continue_tree()


@pytest.mark.parametrize("scene", [TCP, NIXL_TCP], indirect=True)
async def test_late_writes_of_a_paused_owner_never_reach_reused_slots(scene: Scene) -> None:
    """The reader's slots are refilled as soon as the transport reports them as safe."""
    reader = scene.reader
    pulled = await scene.interrupted(scene.owner.stop_tree, 1.0)
    assert not pulled.unsafe & set(scene.right(pulled))
    scene.fill(pulled)
    scene.owner.continue_tree()
    if pulled.unsafe:
        await until(lambda: pulled.result.token in reader.cleared, 30.0)
        for i in pulled.unsafe:
            reader.arena.view(pulled.slots[i].offset, MIB.block_bytes)[:] = MARK
    await scene.heard()
    again = await scene.pull()  # any late write arrives before this pull ends
    assert len(scene.right(again)) == COUNT, again.result.reason
    assert not scene.written(pulled)


@pytest.mark.parametrize("scene", [TCP, NIXL_TCP], indirect=True)
async def test_cancelled_pull_ends_soon_and_lists_its_unsafe_slots(scene: Scene) -> None:
    """The owner is stopped, so only the cancellation can end the pull before its deadline."""
    reader = scene.reader

    def stop_and_call_off() -> None:
        scene.owner.stop_tree()
        scene.cancel()

    pulled = await scene.interrupted(stop_and_call_off, PATIENT_S)
    assert not pulled.unsafe & set(scene.right(pulled))
    safe = scene.fill(pulled)
    scene.owner.continue_tree()
    if pulled.unsafe:
        await until(lambda: pulled.result.token in reader.cleared, 30.0)
    await scene.heard()
    scene.cancel = CancelToken()
    again = await scene.pull()
    assert len(scene.right(again)) == COUNT, again.result.reason
    assert not scene.written(pulled).intersection(safe)


@pytest.mark.parametrize("scene", [NIXL_TCP], indirect=True)
async def test_unsafe_slots_are_written_when_the_source_resumes(scene: Scene) -> None:
    """Negative control: reusing unsafe slots immediately does corrupt them, so the quarantine is needed."""
    reader = scene.reader
    for _ in range(ATTEMPTS):
        pulled = await scene.interrupted(scene.owner.stop_tree, 1.0)
        for i in set(range(COUNT)) - pulled.given_up:
            reader.arena.view(pulled.slots[i].offset, MIB.block_bytes)[:] = MARK
        scene.owner.continue_tree()
        if pulled.unsafe:
            await until(lambda p=pulled: p.result.token in reader.cleared, 30.0)  # type: ignore[misc]
        written = scene.written(pulled)
        assert written <= pulled.unsafe
        if written:
            return
        reader.forget(pulled)
        await scene.heard()
    pytest.fail("nothing arrived late: this test cannot see what it is about")


async def test_a_byte_that_changes_on_the_wire_is_rejected(cluster: Cluster) -> None:
    """One bit of the third block is flipped. The other blocks arrive, and the next pull of it succeeds."""
    loop = asyncio.get_running_loop()
    reader = Node("tcp")
    with Proxy() as proxy:
        try:
            await reader.start()
            options = owner_options("tcp") | {"settings": {"peer.advertise": proxy.address}}
            [owner] = await loop.run_in_executor(None, lambda: cluster.start(1, **options))
            proxy.target = owner.peer_port
            layout = make_layout(65_536)
            keys = new_keys(5)

            def put() -> None:
                assert all(owner.open(layout).put(keys, blocks_of(keys, layout.block_bytes)))

            await loop.run_in_executor(None, put)
            await reader.meet(int(owner.node, 16), ("127.0.0.1", proxy.port))
            # The owner's data stream: WELCOME (some hundred bytes), GOT, then the payloads: this is in the third block.
            proxy.flip_at = 2 * 65_536 + 32_768
            pulled = await reader.pull(int(owner.node, 16), layout, keys)
            assert proxy.flipped == 1
            assert pulled.statuses == [Status.OK, Status.OK, Status.REJECTED, Status.OK, Status.OK]
            again = await reader.pull(int(owner.node, 16), layout, [keys[2]])
            assert again.statuses == [Status.OK]
            assert reader.bytes_at(again.slots[0]) == block_of(keys[2], layout.block_bytes)
        finally:
            for agent in cluster.agents:
                agent.end()
            await reader.stop()


async def test_connection_cut_mid_response_keeps_complete_blocks(cluster: Cluster) -> None:
    loop = asyncio.get_running_loop()
    reader = Node("tcp")
    with Proxy() as proxy:
        try:
            await reader.start()
            options = owner_options("tcp") | {"settings": {"peer.advertise": proxy.address}}
            [owner] = await loop.run_in_executor(None, lambda: cluster.start(1, **options))
            proxy.target = owner.peer_port
            keys = new_keys(8)

            def put() -> None:
                assert all(owner.open(MIB).put(keys, blocks_of(keys, MIB.block_bytes)))

            await loop.run_in_executor(None, put)
            await reader.meet(int(owner.node, 16), ("127.0.0.1", proxy.port))
            proxy.cut_after = 3 << 20
            pulled = await reader.pull(int(owner.node, 16), MIB, keys, deadline_s=PATIENT_S)
            assert proxy.cut >= 1
            good = [i for i, status in enumerate(pulled.statuses) if status is Status.OK]
            assert len(good) < 8 and set(pulled.statuses) == {Status.OK, Status.UNREACHABLE}
            for i in good:
                assert reader.bytes_at(pulled.slots[i]) == block_of(keys[i], MIB.block_bytes)
            proxy.cut_after = None
            again = await reader.pull(int(owner.node, 16), MIB, keys)
            assert again.statuses == [Status.OK] * 8
        finally:
            for agent in cluster.agents:
                agent.end()
            await reader.stop()
