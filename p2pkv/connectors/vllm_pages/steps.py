"""The messages between the connector's scheduler side and its workers, which vLLM carries with every step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress
from typing import NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata, KVConnectorWorkerMetadata

from p2pkv.types import Layout


class Blocks(NamedTuple):
    """The blocks to load for one KV cache group, and their destination pages."""

    layout: Layout
    keys: list[bytes]
    pages: list[int]

    def where(self, selected: Sequence[bool]) -> Blocks:
        """Return the selected blocks."""
        return Blocks(self.layout, list(compress(self.keys, selected)), list(compress(self.pages, selected)))


class Load(NamedTuple):
    """All blocks that one request waits for."""

    request_id: str
    groups: list[Blocks]
    within_s: float
    """The timeout, counted from when a worker receives the load."""
    busy_pages: frozenset[int] | None = None
    """Destination pages that an earlier step may still use (None: all). They are loaded last, after that step."""

    @property
    def pages(self) -> list[int]:
        """The destination pages of all groups."""
        return [page for group in self.groups for page in group.pages]


@dataclass
class Step(KVConnectorMetadata):  # type: ignore[misc]
    """The scheduler's message for one step."""

    number: int
    loads: list[Load]
    tracked: bool
    """Whether workers report when the device has finished this step."""
    timed: bool = False
    """Whether they also report how long it took. Only for a tracked step."""


@dataclass
class Report(KVConnectorWorkerMetadata):  # type: ignore[misc]
    """A worker's progress since its last report. vLLM merges reports across workers, and across polls of one worker."""

    done_by_rank: dict[int, int]
    """The last tracked step that each rank's device has finished. With polling, a merged report may lack some ranks."""
    step_s: dict[int, float]
    """The device time of the timed steps that have finished since the last report, by step number."""
    unsafe: list[int]
    """Pages that a timed-out read may still write to, listed once by each worker concerned."""
    safe: list[int]
    """Pages reported as unsafe earlier whose read has ended."""
    slow_copies: Counter[str]
    """Copies since the last report that took a slower path, by reason."""

    @property
    def done(self) -> int:
        """The last tracked step that all of this report's ranks have finished."""
        return min(self.done_by_rank.values())

    def aggregate(self, other: Report) -> Report:
        """Merge with another worker's report, or with a later one of the same worker."""
        return Report(
            self.done_by_rank | other.done_by_rank,
            self.step_s | other.step_s,
            self.unsafe + other.unsafe,
            self.safe + other.safe,
            self.slow_copies + other.slow_copies,
        )
