"""Client connections with unusable agent descriptors, signal interruptions and broken sockets."""

from __future__ import annotations

import gc
import logging
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from p2pkv import __version__, memfd
from p2pkv.client import connection as connection_module
from p2pkv.client.channel import Channel
from p2pkv.client.connection import Connection
from p2pkv.errors import AgentUnavailable, Busy
from p2pkv.wire.engine import CODEC, Done, MatchKeys, Ok, UnmapRegion
from p2pkv.wire.frame import FrameDecoder
from tests.unit.client.directories import Held, Silent

BLOCK = 4096


@pytest.fixture
def held() -> Held:
    return Held(2, BLOCK)


def attach(path: str) -> Connection:
    return Connection(path, name="test", deadline=time.monotonic() + 10)


@pytest.fixture
def file() -> Iterator[int]:
    fd = memfd.create("test")
    yield fd
    os.close(fd)


@pytest.mark.parametrize("size", [0, 65_536], ids=["cannot be mapped", "of another version"])
def test_unusable_directory_is_ignored(
    held: Held, file: int, size: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    os.ftruncate(file, size)
    connection_module._log_unusable.cache_clear()
    agent = Silent(tmp_path / "s", held.arena.fd, held.arena.capacity_bytes, [file, file])
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            connection = attach(agent.path)
            assert connection.broken is None and connection.directory is None
            connection.close()
    agent.close()
    assert len(caplog.records) == 1 and "block index" in caplog.text


def test_directory_is_used(held: Held, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    directory = held.files.descriptors()
    agent = Silent(tmp_path / "s", held.arena.fd, held.arena.capacity_bytes, directory)
    connection_module._log_unusable.cache_clear()
    with caplog.at_level(logging.WARNING):
        connection = attach(agent.path)
    assert connection.directory is not None and not caplog.records
    out = bytearray(BLOCK)
    assert connection.directory.copy_local(held.namespace, held.keys[:1], [out], BLOCK) == [True]
    assert out == held.keys[0] * (BLOCK // 16)
    connection.close()
    agent.close()
    for descriptor in directory:
        os.close(descriptor)


def test_without_directory_all_gets_use_the_agent(held: Held, tmp_path: Path) -> None:
    agent = Silent(tmp_path / "s", held.arena.fd, held.arena.capacity_bytes, [])
    connection = attach(agent.path)
    assert connection.directory is None and len(connection.arena) == held.arena.capacity_bytes
    connection.close()
    agent.close()


def test_agent_before_1_5_0_is_refused_with_both_versions(held: Held, tmp_path: Path) -> None:
    agent = Silent(tmp_path / "s", held.arena.fd, held.arena.capacity_bytes, [], features=["late-saves"])
    with pytest.raises(AgentUnavailable, match=f"1.4.0 or earlier, but the client of {__version__} needs 1.5.0"):
        attach(agent.path)
    agent.close()


def test_unmappable_arena_raises_agent_unavailable(held: Held, tmp_path: Path) -> None:
    agent = Silent(tmp_path / "s", held.arena.fd, 1 << 60, [])
    gc.collect()  # earlier tests' garbage must not close descriptors meanwhile
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(AgentUnavailable, match="cannot be mapped"):
        attach(agent.path)
    agent.close()
    assert len(os.listdir("/proc/self/fd")) < before, "the listener's is closed, and nothing is left"


class Interrupted:
    """A poll object that raises like a signal handler."""

    def poll(self, _: float) -> None:
        raise KeyboardInterrupt


def test_interrupted_waiter_releases_leadership() -> None:
    ours, theirs = socket.socketpair()
    channel = Channel(ours)
    good = channel._poll
    channel._poll = Interrupted()  # type: ignore[assignment]
    with pytest.raises(KeyboardInterrupt):
        channel.wait_readable(10.0)
    channel._poll = good
    theirs.sendall(CODEC.encode(Ok(), 1))
    assert channel.request(UnmapRegion(1), Ok, deadline=time.monotonic() + 5) == Ok()
    channel.close()
    theirs.close()


def test_interrupted_receive_breaks_connection() -> None:
    class Lossy:
        """A socket whose bytes arrive together with a signal."""

        def __init__(self, sock: socket.socket) -> None:
            self.real = sock

        def recv(self, most: int) -> bytes:
            self.real.recv(most)
            raise KeyboardInterrupt

        def __getattr__(self, name: str) -> object:
            return getattr(self.real, name)

    ours, theirs = socket.socketpair()
    channel = Channel(ours)
    channel._sock = Lossy(ours)  # type: ignore[assignment]
    theirs.sendall(b"x")
    with pytest.raises(KeyboardInterrupt):
        channel.pump()
    assert channel.broken is not None and not channel._reading
    channel.close()
    theirs.close()


def test_request_completes_once_if_connection_breaks_during_send(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ours, theirs = socket.socketpair()
    channel = Channel(ours)
    ends: list[object] = []
    push = channel._flush

    def slowly(fds: tuple[int, ...] = ()) -> bool:
        channel.close("the agent has gone")
        for on_answer in channel.take_lost():
            on_answer(AgentUnavailable("gone"))
        return push(fds)

    monkeypatch.setattr(channel, "_flush", slowly)
    with theirs:
        try:
            channel.submit(UnmapRegion(1), ends.append)
        except AgentUnavailable as error:
            ends.append(error)
    assert len(ends) == 1


def test_interrupted_submit_breaks_connection() -> None:
    """The caller gets no job ID, so it may modify memory that the agent would otherwise store."""
    ours, theirs = socket.socketpair()
    channel = Channel(ours)
    push = channel._flush

    def interrupted(fds: tuple[int, ...] = ()) -> bool:
        begun = bool(channel._unsent)
        done = push(fds)
        if begun:
            raise KeyboardInterrupt
        return done

    with theirs, mock.patch.object(channel, "_flush", interrupted):
        with pytest.raises(KeyboardInterrupt):
            channel.submit(UnmapRegion(1), lambda answer: None)
        assert channel.broken is not None
    channel.close()


def test_stalled_agent_blocks_no_caller_and_receives_whole_frames() -> None:
    """A stalled agent may still write into the engine's memory, so its jobs must not be reported as lost."""
    ours, theirs = socket.socketpair()
    channel = Channel(ours)
    request = MatchKeys(1, [bytes(64)] * 1024, False)
    sent = 0
    with pytest.raises(Busy):
        while True:
            channel.submit(request, lambda answer: None)
            sent += 1
    assert channel.broken is None
    theirs.settimeout(10)
    decoder, frames = FrameDecoder(), 0
    while frames < sent:
        frames += len(list(decoder.feed(theirs.recv(1 << 20))))
        channel.pump()
    assert not decoder.pending_bytes
    channel.submit(request, lambda answer: None)
    channel.close()
    theirs.close()


@pytest.mark.parametrize("nonsense", [CODEC.encode(Ok(), 9)[:-1] + b"\xc0", b"\xff" * 12], ids=["body", "header"])
def test_after_protocol_error_jobs_are_lost_only_once_agent_closes(nonsense: bytes) -> None:
    """Until it closes the socket, the agent may write into memory that the engine would reuse."""
    ours, theirs = socket.socketpair()
    channel = Channel(ours)
    ends: list[object] = []
    first = channel.submit(UnmapRegion(1), ends.append)
    channel.submit(UnmapRegion(2), ends.append)
    theirs.sendall(CODEC.encode(Ok(), first) + nonsense)
    channel.pump()
    assert ends == [Ok()] and channel.broken is not None
    theirs.settimeout(10)
    while theirs.recv(4096):
        pass  # the agent reads until EOF
    theirs.sendall(CODEC.encode(Done(b"", b"", 0, 0), 2))
    channel.pump()
    assert not channel.ended and channel.take_lost() == []
    with pytest.raises(AgentUnavailable):
        channel.request(UnmapRegion(3), Ok, deadline=time.monotonic() + 10)
    theirs.close()
    channel.wait_readable(10.0)
    assert channel.ended and len(channel.take_lost()) == 1 and ends == [Ok()]


def test_responses_before_disconnect_are_delivered_after_failed_send() -> None:
    ours, theirs = socket.socketpair()
    channel = Channel(ours)
    ends: list[object] = []
    channel.submit(UnmapRegion(1), ends.append)
    theirs.recv(4096)
    theirs.sendall(CODEC.encode(Ok(), 1))
    theirs.close()
    with pytest.raises(AgentUnavailable):
        channel.submit(UnmapRegion(2), ends.append)
    while not channel.ended:
        channel.wait_readable(10.0)
    assert ends == [Ok()] and channel.take_lost() == []


def test_waiting_on_broken_connection_does_not_spin() -> None:
    """This also holds after a partial send, whose remainder is never sent."""
    ours, theirs = socket.socketpair()
    channel = Channel(ours)
    with pytest.raises(Busy):
        while True:
            channel.submit(MatchKeys(1, [bytes(64)] * 1024, False), lambda answer: None)
    channel.mark_broken("nonsense")
    theirs.settimeout(10)
    while theirs.recv(1 << 20):
        pass
    before = time.thread_time()
    for _ in range(5):
        begun = time.monotonic()
        channel.wait_readable(0.05)
        assert time.monotonic() - begun > 0.04
    assert time.thread_time() - before < 0.1
    channel.close()
    theirs.close()
