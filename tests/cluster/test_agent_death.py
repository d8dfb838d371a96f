"""Tests for clients whose agent dies, hangs or restarts: calls fail in time with typed errors, then recover."""

from __future__ import annotations

import gc
import mmap
import os
import select
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv import memfd
from p2pkv.client import AgentClient, Cache, JobResult, link
from p2pkv.errors import AgentUnavailable, DeadlineExceeded, P2PKVError
from p2pkv.types import Status
from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys

pytestmark = [pytest.mark.cluster]

BLOCK = 256 << 10
LAYOUT = make_layout(BLOCK)
SLOTS = 32


class Memory:
    """An engine's shared memory, divided into slots."""

    def __init__(self) -> None:
        self.fd = memfd.create("test-engine")
        os.ftruncate(self.fd, SLOTS * BLOCK)
        self.map = mmap.mmap(self.fd, SLOTS * BLOCK)

    def __getitem__(self, slot: int) -> bytes:
        return self.map[slot * BLOCK : (slot + 1) * BLOCK]

    def __setitem__(self, slot: int, content: bytes) -> None:
        self.map[slot * BLOCK : (slot + 1) * BLOCK] = content

    def close(self) -> None:
        self.map.close()
        os.close(self.fd)


@pytest.fixture
def memory() -> Iterator[Memory]:
    made = Memory()
    yield made
    made.close()


def results(client: AgentClient, jobs: set[int], deadline_s: float = 10.0) -> dict[int, JobResult]:
    """Poll until every one of these jobs has ended."""
    found: dict[int, JobResult] = {}

    def all_here() -> bool:
        found.update({result.job_id: result for result in client.poll(50)})
        return jobs <= found.keys()

    eventually(all_here, deadline_s, why="every job ends")
    return found


def submitted(client: AgentClient, submit: object) -> int:
    """Submit a job, retrying while the client reconnects."""

    def attempt() -> int:
        try:
            return submit()  # type: ignore[operator, no-any-return]
        except AgentUnavailable:
            client.poll()
            return 0

    return eventually(attempt, 20.0, why="the client reconnects")


def test_restart_loses_jobs_in_flight_and_restores_layouts_and_regions(cluster: Cluster, memory: Memory) -> None:
    """Stop the agent first, so that the jobs are certain to be in flight when it is killed."""
    [agent] = cluster.start(1, http_on=False)
    client = agent.client()
    cache = client.open(LAYOUT)
    region = cache.map_region(memory.fd, slots=SLOTS)
    keys = new_keys(8)
    for slot, key in enumerate(keys):
        memory[slot] = block_of(key, BLOCK)
    done = results(client, {cache.store(keys, region, list(range(8)))})
    assert [r.ok for r in done.values()] == [[True] * 8]

    agent.stop_tree()
    jobs = {
        cache.store(new_keys(2), region, [8, 9]),
        cache.load(keys, region, list(range(16, 24))),
        cache.submit_match(keys),
    }
    assert client.poll() == []
    agent.kill()
    lost = results(client, jobs)
    assert all(result.lost and not any(result.ok) for result in lost.values())
    assert {result.statuses[0] for result in lost.values()} == {Status.LOST}
    assert memory[16] == bytes(BLOCK), "a load that never ran wrote to the region"
    assert client.jobs_running == 0

    agent.launch()
    agent.ready()
    job = submitted(client, lambda: cache.store(keys, region, list(range(8))))
    assert results(client, {job})[job].ok == [True] * 8
    job = submitted(client, lambda: cache.load(keys, region, list(range(16, 24))))
    assert results(client, {job})[job].ok == [True] * 8
    assert [memory[16 + i] for i in range(8)] == blocks_of(keys, BLOCK)


def test_blocking_calls_survive_a_restart(cluster: Cluster) -> None:
    [agent] = cluster.start(1, http_on=False)
    cache = agent.open(LAYOUT)
    keys = new_keys(4)
    out = [bytearray(BLOCK) for _ in keys]
    assert all(cache.put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    agent.kill()
    eventually(lambda: not any(cache.get_into(keys, out, deadline_ms=500)), why="the client notices the agent's exit")
    with pytest.raises((AgentUnavailable, DeadlineExceeded)):
        cache.put(keys, blocks_of(keys, BLOCK), deadline_ms=500)
    with pytest.raises((AgentUnavailable, DeadlineExceeded)):
        cache.match(keys, deadline_ms=500)
    agent.launch()
    agent.ready()
    eventually(lambda: try_put(cache, keys), why="the client reconnects by itself")
    assert cache.get_into(keys, out) == [True] * 4
    assert out == blocks_of(keys, BLOCK)


def try_put(cache: object, keys: list[bytes]) -> bool:
    try:
        return all(cache.put(keys, blocks_of(keys, BLOCK)))  # type: ignore[attr-defined]
    except AgentUnavailable:
        return False


def test_pending_get_fails_immediately_when_agent_dies(cluster: Cluster) -> None:
    [agent] = cluster.start(1, http_on=False)
    cache = agent.open(LAYOUT)
    [key] = new_keys(1)  # no node holds this block
    agent.stop_tree()
    answer: list[object] = []
    thread = threading.Thread(target=lambda: answer.append(cache.get_statuses([key], [bytearray(BLOCK)], FOREVER_MS)))
    thread.start()
    eventually(lambda: waits_in_poll(thread), why="the call waits for its answer")
    agent.kill()
    thread.join(60.0)
    assert answer == [[Status.LOST]]


def waits_in_poll(thread: threading.Thread) -> bool:
    try:
        with open(f"/proc/self/task/{thread.native_id}/wchan") as file:
            return "poll" in file.read()
    except OSError:
        return True


def test_calls_to_stopped_agent_respect_their_deadline(cluster: Cluster, memory: Memory) -> None:
    [agent] = cluster.start(1, http_on=False)
    client = agent.client()
    cache = client.open(LAYOUT)
    region = cache.map_region(memory.fd, slots=SLOTS)
    keys = new_keys(4)
    assert all(cache.put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    agent.stop_tree()
    out = [bytearray(BLOCK) for _ in keys]
    assert cache.get_into(keys, out, deadline_ms=200) == [True] * 4 and out == blocks_of(keys, BLOCK), "local hit"
    calls = [
        lambda: cache.get_into(new_keys(4), [bytearray(BLOCK) for _ in keys], deadline_ms=200),
        lambda: cache.put(new_keys(4), blocks_of(keys, BLOCK), deadline_ms=200),
        lambda: cache.match(keys, deadline_ms=200),
        lambda: client.open(make_layout(4096), deadline_ms=200),
        lambda: cache.map_region(memory.fd, slots=1, deadline_ms=200),
        lambda: region.unmap(deadline_ms=200),
        lambda: AgentClient(agent.socket).open(LAYOUT, deadline_ms=200),
    ]
    for call in calls:  # the agent never responds, so each call ends at its deadline
        try:
            answer = call()
        except P2PKVError as error:
            assert isinstance(error, AgentUnavailable | DeadlineExceeded), repr(error)
        else:
            assert answer == [False] * 4
    for _ in range(10):  # submitting does not wait
        cache.load(keys, region, [0, 1, 2, 3], deadline_ms=FOREVER_MS)
        client.poll()
    agent.continue_tree()
    assert cache.match(keys, deadline_ms=FOREVER_MS).local == 4, "the agent responds again"


def test_load_completes_only_when_agent_responds_or_dies(cluster: Cluster, memory: Memory) -> None:
    """A stopped agent may write to the region when it resumes, so a load's result must follow its last write."""
    [agent] = cluster.start(1, http_on=False)
    client = agent.client()
    cache = client.open(LAYOUT)
    region = cache.map_region(memory.fd, slots=SLOTS)
    keys = new_keys(SLOTS)
    assert all(cache.put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    agent.stop_tree()
    job = cache.load(keys, region, list(range(SLOTS)), deadline_ms=50)
    started = time.monotonic()
    while time.monotonic() < started + 0.5:
        assert client.poll(20) == []
    agent.continue_tree()
    [late] = results(client, {job}).values()
    assert not late.lost
    for slot, (good, key) in enumerate(zip(late.ok, keys, strict=True)):
        assert not good or memory[slot] == block_of(key, BLOCK)
        memory[slot] = b"\x55" * BLOCK
    assert cache.get_into(keys, [bytearray(BLOCK) for _ in keys]) == [True] * SLOTS
    assert all(memory[slot] == b"\x55" * BLOCK for slot in range(SLOTS)), "written after the job completed"

    agent.stop_tree()
    job = cache.load(keys, region, list(range(SLOTS)), deadline_ms=50)
    agent.kill()
    [gone] = results(client, {job}).values()
    assert gone.lost and not any(gone.ok)


def test_timed_out_store_is_never_published(cluster: Cluster, memory: Memory) -> None:
    """The engine may reuse the slots after the timeout, so the resumed agent must discard what it reads."""
    [agent] = cluster.start(1, http_on=False)
    client = agent.client()
    cache = client.open(LAYOUT)
    region = cache.map_region(memory.fd, slots=SLOTS)
    keys = new_keys(4)
    agent.stop_tree()
    jobs = {cache.store(keys, region, [0, 1, 2, 3], deadline_ms=50), cache.submit_match(keys, deadline_ms=50)}
    timed_out = results(client, jobs, 12.0)
    assert all(result.lost and not any(result.ok) for result in timed_out.values())
    for slot in range(4):
        memory[slot] = b"\x55" * BLOCK
    agent.continue_tree()
    fresh = agent.open(LAYOUT)  # a new client, so the agent has processed all earlier requests
    assert fresh.get_into(keys, [bytearray(BLOCK) for _ in keys], deadline_ms=200) == [False] * 4
    assert fresh.match(keys).local == 0


def test_truncated_region_does_not_prevent_reconnect(cluster: Cluster, memory: Memory) -> None:
    """One invalid region must not break the client's other calls after an agent restart."""
    [agent] = cluster.start(1, http_on=False)
    client = agent.client()
    cache = client.open(LAYOUT)
    cache.map_region(memory.fd, slots=SLOTS)
    os.ftruncate(memory.fd, BLOCK)
    agent.kill()
    agent.launch()
    agent.ready()
    [key] = new_keys(1)
    eventually(lambda: try_put(cache, [key]), why="put works again")


def test_restarted_agent_replaces_its_old_index_entries(cluster: Cluster) -> None:
    """Peers drop a node's old entries when it returns with a new epoch, and find its new ones."""
    state = cluster.directory / "state"
    [owner] = cluster.start(1, settings={"state_dir": state})
    [reader] = cluster.start(1, seeds=(owner.address,))
    cluster.connected()
    old, new = new_keys(2)
    assert owner.open(LAYOUT).put([old], [block_of(old, BLOCK)]) == [True]
    there = reader.open(LAYOUT)
    visible(there, [old])
    node, port = owner.node, owner.peer_port
    owner.kill()
    owner.arguments[owner.arguments.index("--peer-port") + 1] = str(port)
    owner.launch()
    owner.ready()
    assert owner.node == node
    cluster.connected()
    assert owner.open(LAYOUT).put([new], [block_of(new, BLOCK)]) == [True]
    visible(there, [new])
    out = bytearray(BLOCK)
    assert there.get_into([new], [out]) == [True] and out == block_of(new, BLOCK)
    assert there.match([old]).anywhere == 0
    assert there.get_into([old], [out]) == [False]


def test_client_unmaps_arena_of_dead_agent(cluster: Cluster) -> None:
    """Even an idle client must unmap the arena, without garbage collection, so the next agent can use the memory."""
    [agent] = cluster.start(1, http_on=False)
    gc.collect()
    gc.disable()
    try:
        others = arenas()  # still mapped by earlier tests in this process
        client = agent.client()
        cache = client.open(LAYOUT)
        for used in (False, True, True):
            keys = new_keys(1)
            if used:
                eventually(lambda keys=keys: stored(cache, keys), why="the client reconnects")  # type: ignore[misc]
            assert len(arenas() - others) == 1
            agent.kill()
            eventually(lambda: arenas() <= others, why="the arena is unmapped")
            agent.launch()
            agent.ready()
    finally:
        gc.enable()


def test_arena_is_unmapped_even_if_the_hangup_is_missed(
    pair: list[AgentProcess], monkeypatch: pytest.MonkeyPatch
) -> None:
    watch, watches = link._watch, []
    monkeypatch.setattr(link, "_watch", lambda *arguments: watches.append(arguments))
    monkeypatch.setattr(link, "WATCH_MS", 1)
    others, client = arenas(), pair[0].client()
    client.open(LAYOUT)
    client.live.hangup.unregister(client.live._sock)  # as if the descriptor's number were reused
    client.give_up(client.live, "the agent seems to hang")
    watch(*eventually(lambda: watches)[0])
    assert arenas() <= others


def test_backoff_stays_short_only_while_no_agent_listens(silent: socket.socket) -> None:
    def delay_s(path: str) -> float:
        with pytest.raises(AgentUnavailable) as failure:
            link.Connection(path, name="test", deadline=0.0)
        return link.next_delay_s(iter([2.0]), failure.value)

    assert delay_s(path := silent.getsockname()) == 2.0
    silent.close()
    assert delay_s(path) == delay_s(f"{path}.missing") == link.ABSENT_BACKOFF_S


def test_calls_with_short_deadlines_eventually_reconnect(cluster: Cluster) -> None:
    """Reconnecting reopens every cache, which takes longer than the deadline of any single call."""
    [agent] = cluster.start(1, http_on=False)
    client = agent.client()
    caches = [client.open(LAYOUT.replace(revision=str(number))) for number in range(200)]
    agent.kill()
    agent.launch()
    agent.ready()

    def connected() -> bool:
        caches[0].get_into(new_keys(1), [bytearray(BLOCK)], deadline_ms=1)
        return client.connected

    eventually(connected, why="the client reconnects")


def test_job_submission_does_not_wait_for_connecting_thread(silent: socket.socket) -> None:
    client = AgentClient(silent.getsockname())
    cache = Cache(client, LAYOUT, LAYOUT.namespace)
    getter = threading.Thread(target=cache.get_into, args=(new_keys(1), [bytearray(BLOCK)], FOREVER_MS), daemon=True)
    getter.start()
    with silent.accept()[0] as connecting:
        assert connecting.recv(1 << 16), "the client sends its first message"
        with pytest.raises(AgentUnavailable):
            cache.submit_match(new_keys(1))
        assert not select.select([connecting], [], [], 0)[0], "the job waited until that attempt had timed out"
        silent.close()
    getter.join()
    client.close()


@pytest.fixture
def silent(tmp_path: Path) -> Iterator[socket.socket]:
    """A listening socket that never answers."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(tmp_path / "s"))
        listener.listen(8)
        yield listener


def arenas() -> set[str]:
    """Return this process's mappings of arenas."""
    with open("/proc/self/maps", encoding="ascii") as maps:
        return {line for line in maps if "memfd:p2pkv-arena" in line}


def stored(cache: Cache, keys: list[bytes]) -> bool:
    try:
        return cache.put(keys, blocks_of(keys, BLOCK)) == [True]
    except P2PKVError:
        return False
