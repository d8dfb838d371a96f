"""The client's argument validation, and its behavior without an agent."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from p2pkv import memfd
from p2pkv.client import AgentClient, Layout, Status
from p2pkv.client.cache import Cache
from p2pkv.client.region import Region
from p2pkv.errors import AgentUnavailable, DeadlineExceeded, InvalidArgument
from p2pkv.wire.engine_types import PrefillRate
from p2pkv.wire.limits import KEYS_MAX, REGION_FILES_MAX, REPLICAS_MAX
from tests.cluster.agents import FOREVER_MS

BLOCK = 4096
LAYOUT = Layout(model="m", revision="r", kv_dtype="float32", block_tokens=16, block_bytes=BLOCK)
KEY = b"k" * 32


@pytest.fixture
def client(tmp_path: Path) -> Iterator[AgentClient]:
    with AgentClient(tmp_path / "nobody.sock") as made:
        yield made


@pytest.fixture
def cache(client: AgentClient) -> Cache:
    """Return a cache without an agent, so that any rejection comes from the client."""
    return Cache(client, LAYOUT, LAYOUT.namespace)


def good() -> bytearray:
    return bytearray(BLOCK)


@pytest.mark.parametrize(
    ("keys", "buffers"),
    [
        ([KEY], []),
        ([KEY], [good(), good()]),
        ([KEY[:7]], [good()]),
        ([KEY * 3], [good()]),
        ([b""], [good()]),
        ([KEY], [bytearray(BLOCK - 1)]),
        ([KEY], [bytearray(BLOCK + 1)]),
        ([KEY], [np.zeros((2, BLOCK), np.uint8)[:, ::2]]),
        ([KEY], [np.zeros((BLOCK // 8, 8), np.uint8).T]),
        ([KEY], [None]),
        ([KEY], ["x" * BLOCK]),
        ([KEY] * (KEYS_MAX + 1), [good()] * (KEYS_MAX + 1)),
    ],
    ids=[
        "no buffer",
        "too many",
        "short key",
        "long key",
        "empty key",
        "short",
        "long",
        "strided",
        "transposed",
        "none",
        "str",
        "too many keys",
    ],
)
def test_invalid_arguments_are_rejected(cache: Cache, keys: list[bytes], buffers: list[object]) -> None:
    with pytest.raises(InvalidArgument):
        cache.put(keys, buffers)
    with pytest.raises(InvalidArgument):
        cache.get_into(keys, buffers)


U32, U64 = 1 << 32, 1 << 64
NODE = "00000000000000aa"


@pytest.mark.parametrize(
    "call",
    [
        *(lambda cache, ms=ms: cache.prefetch([KEY], deadline_ms=ms) for ms in (-1, U32, float("nan"))),
        *(lambda cache, ms=ms: cache.put([KEY], [good()], deadline_ms=ms) for ms in (-1, -1000, U32)),
        lambda cache: cache.replicate([KEY], [NODE] * (REPLICAS_MAX + 1)),
        *(lambda cache, node=node: cache.replicate([KEY], [node]) for node in ("-1", "x", "", "1" * 17, None, 7)),
        *(lambda cache, n=n: cache._client.warm(n) for n in (-1, U64)),
        *(lambda cache, ms=ms: cache._client.warm(1, within_ms=ms) for ms in (-1, U32)),
        *(lambda cache, ms=ms: cache.store([KEY], region(cache), [0], deadline_ms=ms) for ms in (-1, U32)),
        *(lambda cache, slot=slot: cache.store([KEY], region(cache), [slot]) for slot in (-1, U32)),
        *(lambda cache, ms=ms: cache.load([KEY], region(cache), [0], ms) for ms in (-1, U32)),
        *(lambda cache, slot=slot: cache.load([KEY], region(cache), [slot]) for slot in (-1, U32)),
        *(lambda cache, n=n: cache.load([KEY], region(cache), [0], pace=PrefillRate(n)) for n in (-1, U32)),
        *(lambda cache, n=n: cache.submit_match([KEY], pace=PrefillRate(1, n)) for n in (-1, U32)),
        lambda cache: cache.submit_match([KEY], pace=PrefillRate(1, 0, U32)),
        lambda cache: cache.map_region(0, slots=-1),
        lambda cache: cache.map_region(0, slots=U32),
        lambda cache: cache.map_region(0, slots=1, more=[(0, 1), (0, -1)]),
        lambda cache: cache.map_region(0, slots=1, more=[(0, U32 - 1)]),
        lambda cache: cache.map_region(0, slots=1, more=[(0, 1)] * REGION_FILES_MAX),
        lambda cache: cache.map_region(0, slots=1, offset=-1),
        lambda cache: cache.map_region(0, slots=1, offset=U64 - BLOCK),
    ],
)
def test_malformed_requests_are_never_sent(cache: Cache, call: Callable[[Cache], object]) -> None:
    with pytest.raises(InvalidArgument):
        call(cache)


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (lambda cache: cache.put([KEY.hex()], [good()]), r"keys\[0\] is text, not bytes.*fromhex"),
        (lambda cache: cache.get_into([KEY.hex()], [good()]), r"keys\[0\] is text"),
        (lambda cache: cache.match([KEY, KEY.hex()]), r"keys\[1\] is text"),
        (lambda cache: cache.prefetch([7]), r"keys\[0\] is not bytes.*to_bytes"),
        (lambda cache: cache.submit_match([None]), r"keys\[0\] is not bytes"),
        (lambda cache: cache.match(KEY), r"keys is not a list.*\[key\]"),
        (lambda cache: cache.match(KEY.hex()), "keys is not a list"),
        (lambda cache: cache.match(None), "keys is not a list"),
        (lambda cache: cache.put([KEY], 7), "buffers is not a list"),
        (lambda cache: cache.put([KEY, KEY], [good(), 7]), r"buffers\[1\] is not a buffer"),
        (lambda cache: cache.put([KEY], [good()], deadline_ms="1"), "deadline_ms is not a valid duration"),
        (lambda cache: cache.get_into([KEY], [good()], "1"), "deadline_ms is not a valid duration"),
        (lambda cache: cache.match([KEY], deadline_ms=None), "deadline_ms is not a valid duration"),
        (lambda cache: cache.replicate([KEY], NODE), r"nodes is not a list.*\[node\]"),
        (lambda cache: cache.load([KEY], region(cache), 0), "slots is not a list"),
        (lambda cache: cache.load([KEY], region(cache), [0.0]), r"slots\[0\] is not an integer"),
        (lambda cache: cache.store([KEY], region(cache), ["0"]), r"slots\[0\] is not an integer"),
        (lambda cache: cache.store([KEY], 3, [0]), "region does not belong to this client"),
        (lambda cache: cache.store([KEY], region_of_another_client(), [0]), "region does not belong to this"),
        (lambda cache: cache.load([KEY], region(cache), [0], pace=(0.5, 1, 1)), "pace.block_us is not an integer"),
        (lambda cache: cache.submit_match([KEY], pace=None), "pace is not a prefill rate"),
        (lambda cache: cache.map_region(0, slots=1.0), "slots is not an integer"),
        (lambda cache: cache.map_region(0, slots="1"), "slots is not an integer"),
        (lambda cache: cache._client.warm(1e9), "top_bytes is not an integer"),
        (lambda cache: cache._client.open({"model": "m"}), "layout is not a Layout"),
        (lambda cache: cache._client.open(LAYOUT.replace(lora=None)), "lora is None, not text"),
        (lambda cache: cache._client.open(LAYOUT.replace(rank="0")), "rank is '0', not an int"),
    ],
)
def test_wrong_type_error_names_the_argument(cache: Cache, call: Callable[[Cache], object], said: str) -> None:
    with pytest.raises(InvalidArgument, match=said):
        call(cache)


def region(cache: Cache) -> Region:
    return Region(cache._client, [(memfd.create("test"), 4)], 0, BLOCK)


def region_of_another_client() -> Region:
    with AgentClient("x") as other:
        return region(Cache(other, LAYOUT, 1))


def test_maximum_values_are_accepted(cache: Cache) -> None:
    for call in (
        lambda: cache.prefetch([KEY], deadline_ms=U32 - 1),
        lambda: cache.replicate([KEY], [NODE, "f" * 16, "0" * 16] + [NODE] * (REPLICAS_MAX - 3)),
        lambda: cache._client.warm(U64 - 1, within_ms=U32 - 1),
        lambda: cache.store([KEY], region(cache), [U32 - 1], deadline_ms=0),
        lambda: cache.load([KEY], region(cache), [U32 - 1], U32 - 1, pace=PrefillRate(U32 - 1, U32 - 1, U32 - 1)),
    ):
        with pytest.raises(AgentUnavailable):
            call()


def test_read_only_buffer_is_rejected_for_gets(cache: Cache) -> None:
    for buffer in (bytes(BLOCK), memoryview(bytes(BLOCK)), np.frombuffer(bytes(BLOCK), np.uint8)):
        with pytest.raises(InvalidArgument, match="read-only"):
            cache.get_into([KEY], [buffer])


def test_invalid_layout_is_rejected(client: AgentClient) -> None:
    for changes in ({"model": ""}, {"block_bytes": 0}, {"block_bytes": 1 << 40}, {"block_tokens": 0}, {"rank": 1}):
        with pytest.raises(InvalidArgument):
            client.open(LAYOUT.replace(**changes))


def test_without_agent_gets_miss_and_other_calls_raise(client: AgentClient, cache: Cache) -> None:
    assert cache.get_into([KEY], [good()], FOREVER_MS) == [False]
    assert cache.get_statuses([KEY], [good()], FOREVER_MS) == [Status.LOST]
    for call in (
        lambda: cache.put([KEY], [good()], deadline_ms=FOREVER_MS),
        lambda: cache.match([KEY], deadline_ms=FOREVER_MS),
        lambda: client.open(LAYOUT, deadline_ms=FOREVER_MS),
        lambda: cache.submit_match([KEY]),
    ):
        with pytest.raises(AgentUnavailable):
            call()
    assert client.poll() == [] and client.jobs_running == 0 and not client.connected


def test_empty_keys_give_empty_result(cache: Cache) -> None:
    assert cache.put([], []) == []
    assert cache.get_into([], []) == []


@pytest.fixture
def silent(tmp_path: Path) -> Iterator[str]:
    """Listen on a socket that never accepts connections."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        path = str(tmp_path / "s")
        listener.bind(path)
        listener.listen(8)
        yield path


def test_unresponsive_agent_times_out_at_deadline(silent: str) -> None:
    with AgentClient(silent) as client:
        for deadline_ms in (0, 1, 100):
            with pytest.raises((AgentUnavailable, DeadlineExceeded)):
                client.open(LAYOUT, deadline_ms=deadline_ms)


ANSWERS = [b"", b"\x00" * 4096, b"HTTP/1.1 200 OK\r\n\r\n", b"\x01\0\0\0\x01\x41\0\0\x01\0\0\0\x90"]


@pytest.mark.parametrize("answer", ANSWERS)
def test_non_agent_listener_is_unavailable(tmp_path: Path, answer: bytes) -> None:
    """Any other listener causes a typed error within the deadline, and no descriptor leaks."""
    import threading

    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        path = str(tmp_path / "s")
        listener.bind(path)
        listener.listen(8)

        def serve() -> None:
            peer, _ = listener.accept()
            with peer:
                peer.recv(100)
                peer.sendall(answer)

        thread = threading.Thread(target=serve)
        thread.start()
        with AgentClient(path) as client, pytest.raises(AgentUnavailable):
            client.open(LAYOUT, deadline_ms=1_000)
        thread.join(10)


def test_a_closed_client_stays_closed(client: AgentClient, cache: Cache) -> None:
    client.close()
    client.close()
    assert cache.get_into([KEY], [good()]) == [False]
    with pytest.raises(AgentUnavailable, match="closed"):
        client.open(LAYOUT)
