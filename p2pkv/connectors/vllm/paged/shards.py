"""Divides an engine's workers into shards. This module performs no I/O and does not depend on vLLM.

A *shard* is the part of the KV cache that the workers of one pipeline stage hold on one host. Each shard is stored and
loaded through the agent of its own node. Most engines have a single shard.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple


class Parallelism(NamedTuple):
    """An engine's tensor-parallel, prefill context-parallel and decode context-parallel sizes."""

    tp: int
    pcp: int = 1
    dcp: int = 1

    @property
    def stage_ranks(self) -> int:
        """The number of workers in each pipeline stage. Decode context parallelism reuses the tensor-parallel ones."""
        return self.tp * self.pcp

    def slice_of(self, rank: int, head_slices: int | None) -> tuple[int, int]:
        """Identify the slice of a layer's KV cache that a worker holds. Equal results mean equal bytes.

        ``head_slices`` is the number of slices into which tensor parallelism can split the layer, if that is limited.
        """
        if self.pcp > 1:
            return rank, 0
        return rank // (self.tp // min(self.tp, head_slices or self.tp)), rank % self.dcp

    def slices_held(
        self, ranks: Sequence[int], head_slices: Iterable[int | None]
    ) -> tuple[tuple[tuple[int, int], ...], ...]:
        """Return the distinct slices that some workers hold of each layer, in the order of their ranks."""
        return tuple(tuple(dict.fromkeys(self.slice_of(rank, slices) for rank in ranks)) for slices in head_slices)


class WorkerInfo(NamedTuple):
    """A worker's description of itself for the scheduler."""

    rank: int
    name: str
    host: str
    generations_path: str
    """The location of generation counters that the shard uses if this is its first worker."""
    has_pages: bool
    """False in a pipeline stage whose layers have no KV cache."""


class Shard(NamedTuple):
    """A shard's number, and its workers in rank order."""

    number: int
    workers: list[WorkerInfo]

    @property
    def ranks(self) -> list[int]:
        """The ranks of the shard's workers within the engine."""
        return [worker.rank for worker in self.workers]

    @property
    def names(self) -> list[str]:
        """The names under which the agent knows the shard's workers."""
        return [worker.name for worker in self.workers]


def shards_of(workers: Iterable[WorkerInfo], parallelism: Parallelism) -> list[Shard]:
    """Group workers by pipeline stage and host. The shards are ordered by their lowest rank."""
    members: dict[tuple[int, str], list[WorkerInfo]] = {}
    for worker in sorted(workers):
        if worker.has_pages:
            members.setdefault((worker.rank // parallelism.stage_ranks, worker.host), []).append(worker)
    return [Shard(number, each) for number, each in enumerate(members.values())]
