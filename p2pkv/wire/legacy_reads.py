"""Converts between the packed read messages and the per-block ones of clients and agents up to 1.1.0."""

from __future__ import annotations

from array import array
from itertools import compress, repeat

from p2pkv.errors import RemoteProtocolError
from p2pkv.types import Status
from p2pkv.wire.engine import Get, Got, Keep, Pin, Pinned
from p2pkv.wire.fields import Extent, pack_hashes
from p2pkv.wire.pages import LeasePages, LeaseRuns, PageLease, PagesLeased, RunLease, RunsLeased


def from_get(get: Get) -> Pin:
    """Convert a GET or KEEP request."""
    return Pin(get.namespace, pack_hashes(get.keys), get.deadline_ms, isinstance(get, Keep))


def to_got(pinned: Pinned, source: int) -> Got:
    """Convert a response whose blocks all have the same status and source."""
    indices: list[int] = []
    statuses = bytearray()
    for start, stop, status in pinned.runs:
        indices += range(start, stop)
        statuses += bytes([status]) * (stop - start)
    extents = list(map(Extent, array("Q", pinned.offsets), repeat(pinned.block_bytes))) or [Extent(0, 0)] * len(indices)
    sources = bytes([source]) * len(indices)
    return Got(pinned.lease, pinned.ttl_ms, indices, bytes(statuses), sources, extents, pinned.more)


def from_got(got: Got) -> Pinned:
    """Convert a response to GET or KEEP. The block size is 0 unless all hits have the same.

    Raises:
        RemoteProtocolError: the response's lists differ in length.
    """
    if not len(got.indices) == len(got.statuses) == len(got.extents):
        raise RemoteProtocolError("the lists in the agent's GET response differ in length")
    runs: list[tuple[int, int, int]] = []
    for index, status in zip(got.indices, got.statuses, strict=True):
        runs.append((runs.pop()[0] if runs and runs[-1][1:] == (index, status) else index, index + 1, status))
    hits = list(compress(got.extents, map(Status.OK.__eq__, got.statuses)))
    sizes, offsets = {each.length for each in hits}, array("Q", [each.offset for each in hits])
    return Pinned(got.lease, got.ttl_ms, runs, offsets.tobytes(), sizes.pop() if len(sizes) == 1 else 0, got.more)


def from_lease_pages(request: LeasePages) -> LeaseRuns:
    """Convert a LEASE_PAGES request."""
    return LeaseRuns(request.namespace, pack_hashes(request.keys), request.read_bytes)


def to_pages_leased(leased: RunsLeased) -> PagesLeased:
    """Convert a response to LEASE_RUNS."""
    return PagesLeased(
        [
            PageLease(each.node, each.lease, each.pool, list(each.positions), array("I", each.pages).tolist())
            for each in leased.leases
        ]
    )


def from_pages_leased(leased: PagesLeased) -> RunsLeased:
    """Convert a response to LEASE_PAGES, without any lease whose positions do not ascend."""
    return RunsLeased(
        [
            RunLease.of(each.node, each.lease, each.pool, each.positions, each.pages)
            for each in leased.leases
            if each.positions == sorted(set(each.positions))
        ]
    )
