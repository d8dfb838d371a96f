"""A node's copy of a block is excluded from fetches for a while after it fails its checksum."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from p2pkv.agent.peers.corruption import CorruptionReports
from p2pkv.fetch import exclusions
from p2pkv.fetch.exclusions import TTL_S

NS = 7
KEYS = [bytes([i]) * 16 for i in range(10)]


class Reader:
    """A CorruptionReports with a fake clock, and a network without peers."""

    def __init__(self) -> None:
        self.now = 0.0
        self.corruption = CorruptionReports(
            store=None,  # type: ignore[arg-type]
            arena=None,  # type: ignore[arg-type]
            io=None,  # type: ignore[arg-type]
            network=SimpleNamespace(on=lambda *_: None, peer=lambda node: None),  # type: ignore[arg-type]
            on_dropped=lambda: None,
            lease_ttl_s=1.0,
            clock=lambda: self.now,
        )

    def excluded(self, node: int) -> list[bytes]:
        return [key for key in KEYS if self.corruption.exclusions.among(node, NS, [key])]


@pytest.fixture
def reader(monkeypatch: pytest.MonkeyPatch) -> Reader:
    monkeypatch.setattr(exclusions, "BLOCKS_MAX", 4)
    return Reader()


def test_corrupt_copy_is_excluded_until_expiry(reader: Reader) -> None:
    reader.corruption.rejected(1, NS, KEYS[:3])
    assert reader.excluded(1) == KEYS[:3] and reader.excluded(2) == []
    reader.now = TTL_S
    reader.corruption.tick()
    assert reader.excluded(1) == []


def test_oldest_exclusions_are_dropped_at_the_limit(reader: Reader) -> None:
    reader.corruption.rejected(1, NS, KEYS)
    assert reader.excluded(1) == KEYS[-4:]
