"""The NIXL worker's logic, with scripted transfers and a fake clock instead of NIXL."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from p2pkv.transport.nixl import messages as wire
from p2pkv.transport.nixl.slices import DESCRIPTOR_BYTES_MAX
from p2pkv.transport.nixl.worker import (
    IDLE_S,
    NAP_MAX_S,
    PACKAGES,
    SETTLE_S,
    NixlWorker,
    descriptors,
    load_nixl,
    register,
)
from p2pkv.wire.limits import NIXL_METADATA_BYTES_MAX
from tests.unit.transport.nixl.blocks import words

SCRATCH = 1 << 30


class Transfer:
    """A transfer that was posted to the fake NIXL, with a state that the test controls."""

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.state = "PROC"  # -> "DONE" or "ERR"


class FakeNixl:
    """A fake ``nixl_agent``. A peer's metadata is its name."""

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

    def get_xfer_descs(self, descriptors: object, kind: str) -> object:
        return descriptors

    def initialize_xfer(self, how: str, local: object, remote: object, peer: str) -> Transfer:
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


class Harness:
    """A worker, its fake NIXL, and the messages that it has sent."""

    def __init__(self) -> None:
        self.nixl = FakeNixl()
        self.said: list[tuple[msgspec.Struct, int]] = []
        self.worker = NixlWorker(
            self.nixl, SCRATCH, lambda message, request_id: self.said.append((message, request_id))
        )

    def ask(self, message: msgspec.Struct, request_id: int = 0, now: float = 0.0) -> None:
        self.worker.handle(message, request_id, now)

    def sent(self) -> list[tuple[str, int]]:
        """Return the names of the messages sent since the last call."""
        said, self.said = self.said, []
        return [(type(message).__name__, request_id) for message, request_id in said]


@pytest.fixture
def harness() -> Harness:
    """Return a worker that is connected to the peer named ``a``."""
    harness = Harness()
    harness.ask(wire.Connect("a", b"a", 4096), 1)
    assert harness.sent() == []
    harness.nixl.end()
    harness.worker.step(0.0)
    assert harness.sent() == [("Ended", 1)]
    return harness


READ = wire.Read("a", 8, 0, words(0), 0, words(0))


def test_blocks_that_are_adjacent_in_both_arenas_share_a_bounded_descriptor() -> None:
    size = DESCRIPTOR_BYTES_MAX // 4
    local, remote = (words(*(n * size for n in each)) for each in ([4, 3, 2, 1, 0, 6, 7], [14, 13, 12, 11, 10, 15, 17]))
    here, there = descriptors(wire.Read("a", size, 100 * size, local, 200 * size, remote))
    assert (here / size).tolist() == [[100, 4, 0], [104, 1, 0], [106, 1, 0], [107, 1, 0]]
    assert (there / size).tolist() == [[210, 4, 0], [214, 1, 0], [215, 1, 0], [217, 1, 0]]


def test_a_read_has_ended_when_nixl_says_so(harness: Harness) -> None:
    harness.ask(READ, 2)
    harness.worker.step(1.0)
    assert harness.sent() == []
    harness.nixl.end()
    harness.worker.step(2.0)
    assert harness.sent() == [("Ended", 2)]
    assert harness.nixl.transfers == []


def test_a_read_that_ends_within_its_post_is_answered_at_once(harness: Harness) -> None:
    harness.nixl.posted_as = "DONE"
    harness.ask(READ, 2)
    assert harness.sent() == [("Ended", 2)]


@pytest.mark.parametrize("when", ["posted", "in flight"])
def test_failed_read_is_reported_at_once_and_ends_after_the_settle_delay(harness: Harness, when: str) -> None:
    if when == "posted":
        harness.nixl.posted_as = "ERR"
    harness.ask(READ, 2)
    harness.nixl.end("ERR")
    harness.worker.step(0.0)
    assert harness.sent() == [("Failed", 2)]
    harness.worker.step(SETTLE_S / 2)
    assert harness.sent() == []
    harness.worker.step(SETTLE_S)
    assert harness.sent() == [("Ended", 2)]


def test_rejected_read_reports_failed_and_ended(harness: Harness) -> None:
    harness.ask(wire.Read("nobody", 8, 0, words(0), 0, words(0)), 2)
    assert harness.sent() == [("Failed", 2), ("Ended", 2)]


def test_peer_is_disconnected_once_nothing_is_in_flight(harness: Harness) -> None:
    harness.ask(READ, 2)
    harness.ask(wire.Disconnect("a"))
    harness.ask(wire.Connect("a", b"a", 4096), 3)
    assert harness.sent() == [("Failed", 3), ("Ended", 3)]
    harness.worker.step(0.0)
    assert harness.nixl.connected == ["a"]
    harness.nixl.end()
    harness.worker.step(0.0)
    assert harness.nixl.connected == []


def test_a_peer_without_transfers_can_be_connected_anew_right_away(harness: Harness) -> None:
    harness.ask(wire.Disconnect("a"))
    harness.ask(wire.Connect("a", b"a", 4096), 2)
    harness.nixl.end()
    harness.worker.step(0.0)
    assert harness.sent() == [("Ended", 2)]


def test_peer_with_foreign_metadata_is_rejected_and_the_other_stays_connected(harness: Harness) -> None:
    harness.ask(wire.Connect("b", b"a", 4096), 2)
    harness.ask(wire.Connect("b", b"c", 4096), 3)
    assert harness.sent() == [("Failed", 2), ("Ended", 2), ("Failed", 3), ("Ended", 3)]
    assert harness.nixl.connected == ["a"]


def test_it_sleeps_unless_something_is_in_flight_or_a_peer_reads(harness: Harness) -> None:
    assert harness.worker.wait_s(10.0) == IDLE_S
    harness.ask(wire.Serve(20.0), now=10.0)
    assert harness.worker.wait_s(10.0001) == 0.0
    assert 0 < harness.worker.wait_s(15.0) <= NAP_MAX_S
    assert harness.worker.wait_s(20.0) == IDLE_S
    harness.ask(READ, 2, 30.0)
    assert harness.worker.wait_s(30.0) == 0.0
    assert NAP_MAX_S < harness.worker.wait_s(35.0) < IDLE_S  # a stalled read is still polled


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


def test_rocm_loads_its_own_build_beside_those_for_cuda(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(version=SimpleNamespace(cuda=None, hip="7.0")))
    for package in PACKAGES:
        (tmp_path / f"{package}.py").touch()
        monkeypatch.setitem(sys.modules, package, None)
        del sys.modules[package]
    assert load_nixl().__name__ == "nixl_rocm"


@pytest.mark.parametrize(("region_bytes", "count"), [(100, 133), (800, 67)])  # the latter is libfabric's with 32 rails
def test_the_slices_fit_the_metadata_that_peers_accept(region_bytes: int, count: int) -> None:
    regions: list[tuple[int, int, int, str]] = []
    nixl = SimpleNamespace(
        register_memory=lambda added, kind: regions.extend(added),
        get_agent_metadata=lambda: bytes(4_000 + region_bytes * len(regions)),
    )
    register(nixl, 1 << 40, 512 << 30, SCRATCH)
    assert len(nixl.get_agent_metadata()) <= NIXL_METADATA_BYTES_MAX
    assert len(regions) == 1 + count and sum(regions[-1][:2]) == (1 << 40) + (512 << 30)
