"""What the NIXL process decides, without NIXL: transfers do what the test says, and the test owns the clock."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from p2pkv.transport import nixl_wire as wire
from p2pkv.transport.nixl_child import IDLE_S, NAP_MAX_S, PACKAGES, SETTLE_S, Worker, load_nixl

SCRATCH = 1 << 30


class Transfer:
    """What NIXL was asked to move, and what the test lets it answer."""

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.state = "PROC"  # -> "DONE" or "ERR"


class FakeNixl:
    """In the place of a ``nixl_agent``. Metadata is the peer's name."""

    def __init__(self) -> None:
        self.connected: list[str] = []
        self.transfers: list[Transfer] = []
        self.posted_as = "PROC"

    def add_remote_agent(self, metadata: bytes) -> bytes:
        if metadata.decode() not in self.connected:
            self.connected.append(metadata.decode())
        return metadata

    def remove_remote_agent(self, name: str) -> None:
        assert name not in [transfer.peer for transfer in self.transfers], "disconnected with transfers in flight"
        self.connected.remove(name)

    def get_xfer_descs(self, descriptors: wire.Descriptors, kind: str) -> wire.Descriptors:
        return descriptors

    def initialize_xfer(self, how: str, local: wire.Descriptors, remote: wire.Descriptors, peer: str) -> Transfer:
        if peer not in self.connected:
            raise LookupError(peer)
        return Transfer(peer)

    def transfer(self, transfer: Transfer) -> str:
        transfer.state = self.posted_as
        self.transfers.append(transfer)
        return transfer.state

    def check_xfer_state(self, transfer: Transfer) -> str:
        assert transfer in self.transfers, "asked about a freed handle"
        return transfer.state

    def release_xfer_handle(self, transfer: Transfer) -> None:
        assert transfer.state != "PROC", "released while it may still write"
        self.transfers.remove(transfer)

    def get_new_notifs(self) -> None: ...

    def end(self, state: str = "DONE") -> None:
        for transfer in self.transfers:
            transfer.state = state


class Room:
    """A worker, NIXL behind it, and what it has said."""

    def __init__(self) -> None:
        self.nixl = FakeNixl()
        self.said: list[tuple[msgspec.Struct, int]] = []
        self.worker = Worker(self.nixl, SCRATCH, lambda message, request_id: self.said.append((message, request_id)))

    def ask(self, message: msgspec.Struct, request_id: int = 0, now: float = 0.0) -> None:
        self.worker.handle(message, request_id, now)

    def heard(self) -> list[tuple[str, int]]:
        """Names of the messages since the last time."""
        said, self.said = self.said, []
        return [(type(message).__name__, request_id) for message, request_id in said]


@pytest.fixture
def room() -> Room:
    """Connected to "a"."""
    room = Room()
    room.ask(wire.Connect("a", b"a", 4096), 1)
    assert room.heard() == []
    room.nixl.end()
    room.worker.step(0.0)
    assert room.heard() == [("Ended", 1)]
    return room


READ = wire.Read("a", [(0, 8, 0)], [(0, 8, 0)])


def test_a_read_has_ended_when_nixl_says_so(room: Room) -> None:
    room.ask(READ, 2)
    room.worker.step(1.0)
    assert room.heard() == []
    room.nixl.end()
    room.worker.step(2.0)
    assert room.heard() == [("Ended", 2)]
    assert room.nixl.transfers == []


def test_a_read_that_ends_within_its_post_is_answered_at_once(room: Room) -> None:
    room.nixl.posted_as = "DONE"
    room.ask(READ, 2)
    assert room.heard() == [("Ended", 2)]


@pytest.mark.parametrize("when", ["posted", "in flight"])
def test_a_failed_read_is_told_at_once_and_ends_when_it_has_settled(room: Room, when: str) -> None:
    if when == "posted":
        room.nixl.posted_as = "ERR"
    room.ask(READ, 2)
    room.nixl.end("ERR")
    room.worker.step(0.0)
    assert room.heard() == [("Failed", 2)]
    room.worker.step(SETTLE_S / 2)
    assert room.heard() == []
    room.worker.step(SETTLE_S)
    assert room.heard() == [("Ended", 2)]


def test_what_nixl_refuses_has_failed_and_ended(room: Room) -> None:
    room.ask(wire.Read("nobody", [], []), 2)
    assert room.heard() == [("Failed", 2), ("Ended", 2)]


def test_a_peer_is_disconnected_once_nothing_of_it_is_in_flight(room: Room) -> None:
    room.ask(READ, 2)
    room.ask(wire.Disconnect("a"))
    room.ask(wire.Connect("a", b"a", 4096), 3)
    assert room.heard() == [("Failed", 3), ("Ended", 3)]
    room.worker.step(0.0)
    assert room.nixl.connected == ["a"]
    room.nixl.end()
    room.worker.step(0.0)
    assert room.nixl.connected == []


def test_a_peer_without_transfers_can_be_connected_anew_right_away(room: Room) -> None:
    room.ask(wire.Disconnect("a"))
    room.ask(wire.Connect("a", b"a", 4096), 2)
    room.nixl.end()
    room.worker.step(0.0)
    assert room.heard() == [("Ended", 2)]


def test_a_peer_with_anothers_metadata_is_refused_and_the_other_stays_connected(room: Room) -> None:
    room.ask(wire.Connect("b", b"a", 4096), 2)
    room.ask(wire.Connect("b", b"c", 4096), 3)
    assert room.heard() == [("Failed", 2), ("Ended", 2), ("Failed", 3), ("Ended", 3)]
    assert room.nixl.connected == ["a"]


def test_it_sleeps_unless_something_is_in_flight_or_a_peer_reads(room: Room) -> None:
    assert room.worker.wait_s(10.0) == IDLE_S
    room.ask(wire.Serve(20.0), now=10.0)
    assert room.worker.wait_s(10.0001) == 0.0
    assert 0 < room.worker.wait_s(15.0) <= NAP_MAX_S
    assert room.worker.wait_s(20.0) == IDLE_S
    room.ask(READ, 2, 30.0)
    assert room.worker.wait_s(30.0) == 0.0
    assert NAP_MAX_S < room.worker.wait_s(35.0) < IDLE_S  # a stalled read is looked at now and then


@pytest.mark.parametrize(
    ("cuda", "imported", "loaded"),
    [("13.0", "", "nixl_cu13"), ("12.8", "", "nixl_cu12"), (None, "", "nixl_cu13"), ("13.0", "nixl_cu12", "nixl_cu12"),
     ("14.0", "", None)],
)  # fmt: skip
def test_the_build_follows_torch_unless_one_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cuda: str | None, imported: str, loaded: str | None
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(version=SimpleNamespace(cuda=cuda)))
    for package in PACKAGES:
        (tmp_path / f"{package}.py").touch()
        monkeypatch.setitem(sys.modules, package, SimpleNamespace(__name__=package))
        if package != imported:
            del sys.modules[package]
    if loaded is None:
        with pytest.raises(ImportError, match="nixl_cu14"):
            load_nixl()
    else:
        assert load_nixl().__name__ == loaded
