"""Read-only routes for ``p2pkv status`` and ``p2pkv doctor --cluster``."""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

import msgspec
from fastapi import FastAPI
from fastapi.responses import Response

import p2pkv
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.diagnostics.bundle import Diagnostics
from p2pkv.agent.diagnostics.cell import cell_findings
from p2pkv.agent.diagnostics.history import block_outcomes
from p2pkv.agent.diagnostics.node import by_level
from p2pkv.agent.diagnostics.node_stats import token_hits
from p2pkv.agent.http.openapi import route_schema
from p2pkv.agent.ops.types import DiskStatus, DoctorResponse, ExaminedRow, KeptStatus, StatusResponse, TierUse
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.views import PeerState
from p2pkv.monitor.examiner import PeerExamination
from p2pkv.monitor.findings import Finding
from p2pkv.monitor.miss_advice import curve_advice
from p2pkv.monitor.miss_summary import MissSummary
from p2pkv.monitor.pool_summary import PoolSummary
from p2pkv.wire.causes import MissTotals
from p2pkv.wire.curve import CapacityCurve
from p2pkv.wire.peer import OBSERVER

DAY_S: Final = 86_400
NOTE: Final = "p2pkv-note"
NOTE_CHARS_MAX: Final = 2_000
_NOT_IN_HEADERS: Final = re.compile(r"[^ -~]")


def add_status(app: FastAPI, plane: DataPlane, diagnostics: Diagnostics) -> None:
    """Register ``/v1/status``, ``/v1/misses`` and ``/v1/doctor``."""

    @app.get("/v1/status", summary="Get this node's usage, peers and problems.", **route_schema(StatusResponse))
    async def status() -> Response:
        found = by_level(
            [*await diagnostics.layouts.now(), *diagnostics.node_findings(), *await diagnostics.routers.now()]
        )
        summaries, curve = await asyncio.gather(diagnostics.cell_summaries(), plane.curve.refreshed())
        return as_json(status_of(plane, found, *summaries, curve))

    @app.get("/v1/misses", summary="Get this node's computed tokens by cause.", **route_schema(MissTotals))
    async def misses() -> Response:
        return as_json(plane.misses.totals())

    @app.get("/v1/doctor", summary="Query every node, and report the cell's problems.", **route_schema(DoctorResponse))
    async def doctor() -> Response:
        examined, me = await diagnostics.examiner.examine_all(), plane.network.label(plane.node)
        found = by_level([*await diagnostics.layouts.now(), *diagnostics.node_findings(), *cell_findings(me, examined)])
        rows = [_row(each) for each in examined]
        return as_json(DoctorResponse(str(plane.identity.node), rows, found, plane.network.card.name))


def status_of(
    plane: DataPlane, findings: list[Finding], pool: PoolSummary, misses: MissSummary, curve: CapacityCurve | None
) -> StatusResponse:
    """Build the response of ``/v1/status`` from this node's current state."""
    states = Counter(peer.state for peer in plane.network.peers())
    hit_tokens, lookup_tokens = token_hits(plane.service.stats.savings, plane.misses.totals())
    return StatusResponse(
        node=str(plane.identity.node),
        name=plane.network.card.name,
        epoch=plane.identity.epoch,
        version=p2pkv.__version__,
        cell=plane.config.peer.cell,
        state=plane.state.label,
        uptime_s=round(time.monotonic() - plane.started_at, 1),
        address=format_address(plane.network.card.address),
        socket=plane.engines.path,
        transports=plane.transfers.transports.names(),
        engines=[connection.name for connection in plane.engines.connections],
        engine_names=plane.engines.names(),
        tiers=_tiers(plane),
        disks=_disks(plane),
        got=block_outcomes(plane.service.stats.totals()),
        lookup_tokens=lookup_tokens,
        hit_tokens=hit_tokens,
        peers={state.value: states[state] for state in PeerState},
        findings=findings,
        memory_short=plane.hbm.late.is_memory_short,
        shared_storage=plane.tiers.lower.shared is not None,
        pool=pool,
        memory=_kept(plane),
        misses=misses,
        curve=curve,
        curve_advice=curve_advice(curve, has_lower_tier=bool(plane.tiers.lower)),
    )


def _kept(plane: DataPlane) -> KeptStatus | None:
    adoption, verifier = plane.tiers.adoption, plane.tiers.verifier
    if adoption is None or verifier is None:
        return None
    return KeptStatus(
        kept=adoption.memory.kept,
        adopted_blocks=adoption.table.adopted_blocks,
        cold_start=adoption.cold.reason if adoption.cold else "",
        unverified_blocks=verifier.pending,
        fenced_slots=adoption.table.fenced_slots,
    )


def _disks(plane: DataPlane) -> list[DiskStatus]:
    tier = plane.tiers.lower.disk
    if tier is None:
        return []
    uptime_days = max(1.0, time.monotonic() - plane.started_at) / DAY_S
    rows = {path: DiskStatus(path=path, state=state) for path, state in tier.states().items()}
    for disk in tier.store.all:
        row = rows[str(disk.directory)]
        row.written_bytes = disk.activity(writing=True).moved_bytes  # a discarded write wears the disk too
        row.file_system_bytes = disk.file_system_bytes
    days = uptime_days
    limit_bytes = tier.demotion.budget.bytes_per_day
    if limit_bytes:  # the rate cannot continue beyond the limit
        days = max(days, sum(row.written_bytes for row in rows.values()) / limit_bytes)
    for row in rows.values():
        row.written_bytes_per_day = round(row.written_bytes / days)
    return list(rows.values())


def _tiers(plane: DataPlane) -> list[TierUse]:
    shared = plane.tiers.lower.shared
    disk = plane.tiers.lower.disk
    stores = {"dram": plane.store.stats()} | ({} if disk is None else {"ssd": disk.store.stats()})
    uses = [
        TierUse(tier, stats.capacity_bytes, stats.live_bytes, stats.pinned_bytes, stats.blocks_live)
        for tier, stats in stores.items()
    ]
    if shared is not None and shared.is_leader:  # only the shared-storage leader knows its usage
        found = shared.store.counters
        uses.append(TierUse("shared", shared.capacity_bytes, found.bytes, 0, found.blocks))
    if (hbm := plane.hbm).capacity_bytes:
        uses.append(TierUse("hbm", hbm.capacity_bytes, hbm.live_bytes, 0, hbm.blocks))
    return uses


def as_json(value: Any, status: int = 200, notes: Sequence[str] = ()) -> Response:
    """Return a JSON response. The warnings in ``notes`` are sent in the ``p2pkv-note`` header, with all characters
    other than printable ASCII escaped.
    """
    note = _NOT_IN_HEADERS.sub(lambda found: ascii(found[0])[1:-1], "; ".join(notes)[:NOTE_CHARS_MAX])
    note = note[:NOTE_CHARS_MAX].strip()
    return Response(msgspec.json.encode(value), status, {NOTE: note} if note else None, media_type="application/json")


def _row(examined: PeerExamination) -> ExaminedRow:
    peer = examined.peer
    row = ExaminedRow(node=str(peer.node), name=peer.card.name, address=format_address(peer.address), why=examined.why)
    row.router = OBSERVER in peer.card.features
    if examined.answer is not None:
        row.version, row.state, row.mtu = examined.answer.version, examined.answer.state, examined.mtu
        row.rtt_ms, row.clock_ms = round(examined.rtt_ms, 3), round(examined.clock_ms, 1)
    return row
