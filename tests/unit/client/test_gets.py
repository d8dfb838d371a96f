"""Gets that go through the agent: requests, response validation and waiting."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import select
import signal
import socket
import threading
import weakref
from collections.abc import Callable, Iterator
from types import FrameType

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv import _native, memfd
from p2pkv.client import Status
from p2pkv.client.channel import IN_FLIGHT_MAX
from p2pkv.errors import InvalidArgument
from p2pkv.types import MASK64
from p2pkv.wire.engine import CODEC, EngineError, Ok, Pin, Pinned, ReleaseLease
from p2pkv.wire.engine_types import EngineType
from p2pkv.wire.fields import unpack_hashes
from p2pkv.wire.frame import encode as encode_frame
from p2pkv.wire.limits import KEYS_MAX
from tests.unit.client.directories import Held
from tests.unit.client.scripted import BLOCK, KEY, LAYOUT, LONG_S, SLOTS, Agent, content, got, offsets

pytestmark = pytest.mark.deep


@pytest.fixture
def agent() -> Iterator[Agent]:
    made = Agent()
    yield made
    made.close()


# --- requests and responses


def test_get_sends_keys_and_deadline(agent: Agent) -> None:
    keys = [bytes([n]) * (8 + n) for n in range(20)]
    asked, out = agent.ask(keys=keys)
    request_id, heard = agent.asked()
    assert request_id != 0
    assert (heard.namespace, unpack_hashes(heard.keys)) == (LAYOUT.namespace, keys)
    assert LONG_S * 500 < heard.deadline_ms <= LONG_S * 1000
    agent.say(request_id, got(*range(20)))
    assert asked.result() == [Status.OK] * 20
    assert out == [content(slot) for slot in range(20)]


def test_get_takes_its_blocks_from_runs(agent: Agent) -> None:
    asked, out = agent.ask(keys=(keys := [bytes([n]) * (8 + n) for n in range(4)]))
    request_id, heard = agent.hear()
    assert isinstance(heard, Pin) and unpack_hashes(heard.keys) == keys
    hits = Pinned(1, 60_000, [(0, 1, Status.OK), (2, 4, Status.OK)], offsets(5 * BLOCK, 0, 2 * BLOCK), BLOCK, True)
    agent.say(request_id, hits, Pinned(0, 0, [(1, 2, Status.MISS)], b"", BLOCK, False))
    assert asked.result() == [Status.OK, Status.MISS, Status.OK, Status.OK]
    assert out == [content(5), bytes(BLOCK), content(0), content(2)]
    agent.say(request_id, msgspec.structs.replace(hits, lease=2))  # no caller waits for it
    agent.live.pump()
    assert [agent.hear()[1] for _ in range(2)] == [ReleaseLease(1), ReleaseLease(2)]


def test_multipart_response_releases_each_lease(agent: Agent) -> None:
    asked, out = agent.ask(3)
    request_id, _ = agent.asked()
    agent.say(request_id, got(7, 8, lease=3, more=True))
    assert agent.hear() == (0, ReleaseLease(3))
    agent.say(request_id, got(9, lease=MASK64, first=2))
    assert agent.hear() == (0, ReleaseLease(MASK64))
    assert asked.result() == [Status.OK] * 3
    assert out == [content(7), content(8), content(9)]


def test_response_may_arrive_byte_by_byte(agent: Agent) -> None:
    asked, out = agent.ask()
    request_id, _ = agent.asked()
    for byte in CODEC.encode(got(1), request_id):
        agent.sock.sendall(bytes([byte]))
    assert asked.result() == [Status.OK]
    assert out == [content(1)]


def test_largest_valid_response_is_read(agent: Agent) -> None:
    asked, _ = agent.ask(KEYS_MAX)
    request_id, _ = agent.asked()
    runs = [(at, at + 1, int(Status.MISS)) for at in range(KEYS_MAX)]
    agent.say(request_id, Pinned(MASK64, 0xFFFFFFFF, runs, b"", MASK64, False))
    assert asked.result() == [Status.MISS] * KEYS_MAX


def test_concurrent_gets_receive_their_own_blocks(agent: Agent) -> None:
    """The leader thread dispatches other threads' responses and then hands over leadership."""
    rounds, engines = 60, 8

    def engine(number: int) -> None:
        for _ in range(rounds):
            out = bytearray(BLOCK)
            assert agent.cache.get_into([bytes([number]) * 8], [out]) == [True]
            assert out == content(number)

    running = [agent.threads.submit(engine, number) for number in range(engines)]
    rng = random.Random(1)
    for _ in range(rounds):
        waiting = [
            (request_id, unpack_hashes(get.keys)[0][0]) for request_id, get in (agent.asked() for _ in range(engines))
        ]
        rng.shuffle(waiting)
        for request_id, number in waiting:
            agent.say(request_id, got(number, lease=request_id))
    for each in running:
        each.result()


# --- with the arena's directory


@pytest.fixture
def local() -> Iterator[tuple[Agent, Held]]:
    held = Held(4, 4096)
    made = Agent(held.layout, held.arena.view(0, held.arena.capacity_bytes), held.reader())
    yield made, held
    made.close()
    held.files.close()


def test_directory_hits_send_no_request(local: tuple[Agent, Held]) -> None:
    agent, held = local
    out = [bytearray(4096) for _ in held.keys]
    assert agent.cache.get_into(held.keys, out) == [True] * 4
    assert out == [key * 256 for key in held.keys]
    assert agent.cache.get_statuses(held.keys[:1], out[:1]) == [Status.OK]
    assert agent.hears_nothing()


def test_only_directory_misses_are_requested(local: tuple[Agent, Held]) -> None:
    agent, held = local
    new = [b"n" * 16, b"o" * 16]
    keys = [held.keys[0], new[0], held.keys[1], new[1]]
    out = [bytearray(4096) for _ in keys]
    asked = agent.threads.submit(agent.cache.get_into, keys, out)
    request_id, get = agent.asked()
    assert unpack_hashes(get.keys) == new
    arena = held.arena.view(0, held.arena.capacity_bytes)
    agent.say(request_id, Pinned(1, 60_000, [(1, 2, Status.OK), (0, 1, Status.MISS)], offsets(8192), 4096, False))
    assert asked.result() == [True, False, True, True]
    assert [out[0], out[2], out[3]] == [held.keys[0] * 256, held.keys[1] * 256, arena[8192:12288]]


def test_arguments_are_validated_with_directory(local: tuple[Agent, Held]) -> None:
    agent, held = local
    keys, good = held.keys[:1], [bytearray(4096)]
    wrong: list[tuple[object, object]] = [
        (keys, []),
        (keys, [bytearray(4095)]),
        (keys, [bytes(4096)]),
        ([keys[0].hex()], good),
        ([b"short"], good),
        (keys * 2, good),
        (keys[0], good),
    ]
    for bad_keys, bad_buffers in wrong:
        with pytest.raises(InvalidArgument):
            agent.cache.get_into(bad_keys, bad_buffers)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument):
        agent.cache.get_into(keys, good, "1")  # type: ignore[arg-type]
    assert agent.cache.get_into(tuple(keys), tuple(good)) == [True] and good == [keys[0] * 256]
    assert agent.hears_nothing()


# --- invalid and late responses


def test_expired_lease_gives_timeout(agent: Agent) -> None:
    asked, _ = agent.ask(2)
    request_id, _ = agent.asked()
    agent.say(request_id, got(1, lease=5, more=True), got(2, lease=6, ttl_ms=0, first=1))
    assert asked.result() == [Status.OK, Status.TIMEOUT]


def test_late_response_lease_is_released(agent: Agent) -> None:
    late, out = agent.ask(seconds=0.02)
    request_id, _ = agent.asked()
    assert late.result() == [Status.TIMEOUT]
    agent.say(request_id, got(3, lease=77))
    other, _ = agent.ask()  # some thread has to read the socket
    other_id, _ = agent.asked()
    assert agent.hear() == (0, ReleaseLease(77))
    assert other_id != request_id and out == [bytes(BLOCK)]
    agent.say(other_id, got(1))
    assert other.result() == [Status.OK]


def test_truncated_arena_gives_lost_without_crash() -> None:
    fd = memfd.create("arena")
    os.ftruncate(fd, 4 * 4096)
    agent = Agent(LAYOUT.replace(block_bytes=4096), _native.Mapping(fd, 4 * 4096, True))
    os.ftruncate(fd, 4096)
    asked, _ = agent.ask(2)
    request_id, _ = agent.asked()
    agent.say(request_id, Pinned(1, 9999, [(0, 2, Status.OK)], offsets(2 * 4096, 0), 4096, False))
    assert asked.result() == [Status.LOST, Status.OK]
    agent.close()
    os.close(fd)


HIT = [(0, 1, int(Status.OK))]


@pytest.mark.parametrize(
    ("lie", "complaint"),
    [
        (Pinned(1, 9999, [], offsets(0), BLOCK, False), "differ in length"),
        (Pinned(1, 9999, [(1, 2, 0)], offsets(0), BLOCK, False), "invalid block index or status"),
        (Pinned(1, 9999, [(0, 1, max(Status) + 1)], b"", BLOCK, False), "invalid block index or status"),
        (Pinned(1, 9999, HIT, offsets(0), BLOCK - 1, False), "wrong size or outside the arena"),
        (Pinned(1, 9999, HIT, offsets((SLOTS - 1) * BLOCK + 1), BLOCK, False), "wrong size or outside the arena"),
        (Pinned(1, 9999, HIT, offsets(MASK64), BLOCK, False), "wrong size or outside the arena"),
        (Pinned(0, 9999, HIT, offsets(0), BLOCK, False), "without a lease"),
        (Pinned(1, 9999, [(0, 1, 0)], bytes(7), BLOCK, False), "differ in length"),
        (Pinned(1, 9999, [(1, 0, 1)], b"", BLOCK, False), "invalid block index or status"),
        (Ok(), "unexpected response to PIN"),
    ],
)
def test_malformed_response_is_miss_and_breaks_connection(agent: Agent, lie: msgspec.Struct, complaint: str) -> None:
    asked, out = agent.ask()
    request_id, _ = agent.asked()
    agent.say(request_id, lie)
    assert asked.result() == [Status.LOST] and out == [bytes(BLOCK)]
    assert agent.live.broken is not None and complaint in str(agent.live.broken)


PINNED: list[object] = [1, 9999, HIT, offsets(BLOCK), BLOCK, False]
json_like = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), MASK64) | st.floats() | st.text(max_size=5) | st.binary(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=5,
)
spoilt = st.tuples(st.integers(0, 5), json_like).map(
    lambda at: msgspec.msgpack.encode([*PINNED[: at[0]], at[1]] + PINNED[at[0] + 1 :])
)


@settings(max_examples=300, deadline=None)
@given(body=spoilt | st.binary(max_size=200), number=st.sampled_from([EngineType.PINNED, EngineType.ERROR, 200]))
def test_any_response_gives_correct_block_or_miss(body: bytes, number: int) -> None:
    agent = Agent()
    asked, [out] = agent.ask()
    request_id, _ = agent.asked()
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):
        agent.sock.sendall(encode_frame(number, body, request_id))
        agent.sock.shutdown(socket.SHUT_WR)
    try:
        [status] = asked.result()
        slots = [content(slot) for slot in range(SLOTS)]
        assert status != Status.OK or bytes(out) in slots or any(out in a + b for a, b in itertools.pairwise(slots))
    except InvalidArgument:  # an ERROR response may raise this
        assert number == EngineType.ERROR
    agent.close()


# --- waiting


def test_busy_agent_is_miss_but_earlier_parts_count(agent: Agent) -> None:
    asked, out = agent.ask(2)
    request_id, _ = agent.asked()
    agent.say(request_id, got(1, more=True), EngineError("busy", "too much", []))
    assert asked.result() == [Status.OK, Status.LOST] and out[0] == content(1)
    assert agent.live.broken is None


def test_invalid_request_raises(agent: Agent) -> None:
    asked, _ = agent.ask()
    request_id, _ = agent.asked()
    agent.say(request_id, EngineError("invalid", "the namespace has not been opened", []))
    with pytest.raises(InvalidArgument, match="not been opened"):
        asked.result()


def test_disconnect_wakes_waiters(agent: Agent) -> None:
    asked = [agent.ask(2)[0] for _ in range(5)]
    ids = [agent.asked()[0] for _ in asked]
    agent.say(ids[0], got(1, more=True))
    agent.sock.shutdown(socket.SHUT_RDWR)
    ends = [each.result() for each in asked]
    assert sorted(ends) == [[Status.OK, Status.LOST]] + [[Status.LOST] * 2] * 4
    assert agent.ask()[0].result() == [Status.LOST]


def test_close_wakes_waiters(agent: Agent) -> None:
    asked = [agent.ask()[0] for _ in range(3)]
    for _ in asked:
        agent.asked()
    agent.live.close("no more")
    assert [each.result() for each in asked] == [[Status.LOST]] * 3


def test_in_flight_requests_are_bounded(agent: Agent) -> None:
    asked = [agent.ask()[0] for _ in range(IN_FLIGHT_MAX)]
    ids = [agent.asked()[0] for _ in asked]
    assert agent.cache.get_statuses([KEY], [bytearray(BLOCK)]) == [Status.LOST]
    for request_id in ids:
        agent.say(request_id, got(1))
    assert [each.result() for each in asked] == [[Status.OK]] * IN_FLIGHT_MAX


LARGE = [bytes(64)] * 4_096
"""Keys for a 264 KiB PIN request, which exceeds the socket buffer."""


def test_long_get_ends_at_its_deadline(agent: Agent) -> None:
    assert set(agent.ask(keys=3 * LARGE, seconds=0.01)[0].result()) == {Status.TIMEOUT}


def test_partially_sent_get_is_completed_later(agent: Agent) -> None:
    """Breaking the connection would fail loads that the agent is still running."""
    assert set(agent.ask(keys=LARGE, seconds=0.01)[0].result()) == {Status.TIMEOUT}
    waiting, _ = agent.ask()
    assert unpack_hashes(agent.asked()[1].keys) == LARGE
    request_id, get = agent.asked()
    assert unpack_hashes(get.keys) == [KEY]
    agent.say(request_id, got(1))
    assert waiting.result() == [Status.OK]


def test_waiting_for_another_sender_honors_deadline(agent: Agent) -> None:
    sending, _ = agent.ask(keys=LARGE)
    assert select.select([agent.sock], [], [], LONG_S)[0]
    assert agent.cache.get_into([KEY], [bytearray(BLOCK)], 100) == [False]
    assert not sending.done(), "it waited for the other call"
    agent.live.close("enough")
    assert set(sending.result()) == {Status.LOST}


class Stop(Exception):
    pass


@contextlib.contextmanager
def signals() -> Iterator[None]:
    """Send this thread a stream of signals whose handler raises Stop inside the code under test."""
    inside, over = threading.Event(), threading.Event()
    here = threading.get_ident()

    def stop(_: int, frame: FrameType | None) -> None:
        outer = frame
        while outer is not None:  # exceptions in these frames would be ignored
            if outer.f_code.co_name == "__del__" or outer.f_code.co_filename == weakref.__file__:
                return
            outer = outer.f_back
        if inside.is_set():
            raise Stop

    def knock() -> None:
        while not over.wait(0.1):
            signal.pthread_kill(here, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, stop)
    knocking = threading.Thread(target=knock)
    knocking.start()
    try:
        with pytest.raises(Stop):
            inside.set()
            yield
    finally:
        inside.clear()
        over.set()
        knocking.join()
        signal.signal(signal.SIGUSR1, before)


def read(agent: Agent, keys: list[bytes]) -> None:
    agent.cache.get_into(keys, [bytearray(BLOCK)] * len(keys))


def reads_for_another(agent: Agent) -> None:
    agent.ask()
    agent.asked()


@pytest.mark.parametrize("before", [lambda agent: None, reads_for_another], ids=["reads itself", "another one reads"])
@pytest.mark.parametrize("keys", [[KEY], LARGE], ids=["answer", "full socket"])
def test_a_signal_handler_that_raises_ends_the_wait(
    agent: Agent, before: Callable[[Agent], None], keys: list[bytes]
) -> None:
    before(agent)
    with signals():
        read(agent, keys)


def test_after_an_interrupted_get_the_next_one_works(agent: Agent) -> None:
    with signals():
        read(agent, [KEY])
    interrupted, _ = agent.asked()
    asked, out = agent.ask()
    request_id, _ = agent.asked()
    agent.say(interrupted, got(2, lease=9))
    agent.say(request_id, got(1))
    assert asked.result() == [Status.OK] and out == [content(1)]
    assert {agent.hear()[1], agent.hear()[1]} == {ReleaseLease(9), ReleaseLease(1)}
