"""Tests for the targets of ``p2pkv bench fetch``, and a small run over loopback."""

from __future__ import annotations

import time
from unittest.mock import Mock

import pytest

from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Target
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv_benchmarks import fetch
from p2pkv_benchmarks.fetch import CASES, KIB, MIB, AgentPair, FetchCase, ReadCost
from p2pkv_benchmarks.harness import raw_nixl
from p2pkv_benchmarks.harness.agents import fleet
from p2pkv_benchmarks.harness.hosts import Hosts
from p2pkv_benchmarks.harness.rows import Times, times

LOAD = FetchCase("tcp", "load", 32, 8 * MIB)


def _rows(case: FetchCase, **seconds: float) -> list[Times]:
    return [
        times([each], case=case.name, way=way, link="loopback", blocks=case.blocks, block_bytes=case.block_bytes)
        for way, each in seconds.items()
    ]


def _said(claims: list[Target]) -> dict[str, tuple[float | None, bool]]:
    return {target.id: (target.value, target.ok) for target in claims}


@pytest.mark.parametrize(("raw_s", "expected"), [(0.5, (0.5, True)), (1.2, (1.2, False))])
def test_raw_tcp_must_be_a_limit(monkeypatch: pytest.MonkeyPatch, raw_s: float, expected: tuple[float, bool]) -> None:
    monkeypatch.setattr(fetch.iperf, "installed", lambda: False)
    claims = fetch.check_baseline(LOAD, _rows(LOAD, load=1.0, raw_tcp=raw_s), Mock(), Progress())
    assert _said(claims) == {"fetch.tcp.baseline.load": (pytest.approx(expected[0], rel=0.01), expected[1])}


def test_unknown_transport_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="unknown transport"):
        fetch.choose(["carrier pigeon"], Progress())


def test_too_many_failed_reads_is_an_error() -> None:
    with pytest.raises(P2PKVError, match="too many reads failed"):
        fetch.interleave({"load": lambda: None, "raw_tcp": lambda: ReadCost(1.0)}, 10, "test", Progress())


def test_warm_up_round_is_not_counted() -> None:
    calls = iter(range(100))
    samples = fetch.interleave({"load": lambda: ReadCost(float(next(calls)))}, 3, "test", Progress())
    assert [cost.seconds for cost in samples["load"]] == [1.0, 2.0, 3.0]


def test_cpu_sampling_is_excluded_from_a_read() -> None:
    def busy_s(seconds: float) -> float:
        poll_until = time.process_time() + seconds
        while time.process_time() < poll_until:
            pass
        return seconds

    def cpu() -> dict[str, float]:
        busy_s(0.05)
        return {"owner": 1.0, "reader": 2.0}

    cost = fetch.measure_cpu(lambda: busy_s(0.01), cpu)
    assert cost is not None and cost.cpu["owner"] == 0.0
    assert 0.01 <= cost.cpu["reader"] < 0.05


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.transport}-{case.way}-{case.name}")
def test_reader_arena_fits_two_reads_but_not_the_ring(case: FetchCase) -> None:
    assert 2 * case.read_bytes <= case.reader_bytes <= (case.ring_reads - 1) * case.read_bytes


@pytest.mark.parametrize(
    "case",
    [
        FetchCase("tcp", "load", 32, 256 * KIB),
        FetchCase("tcp", "get_into", 1, 256 * KIB),
        FetchCase("nixl", "load", 32, 256 * KIB),
    ],
    ids=lambda case: f"{case.transport}-{case.way}",
)
@pytest.mark.long
def test_small_reads_over_loopback(case: FetchCase, monkeypatch: pytest.MonkeyPatch) -> None:
    if case.transport == "nixl" and not raw_nixl.installed():
        pytest.skip("NIXL is not installed")
    monkeypatch.setattr(fetch, "SPARE_BYTES", 8 * MIB)
    with fleet() as agents:
        p2pkv_us, raw = fetch.measure(AgentPair(agents, case, Hosts()), 4, Progress())
    assert (p2pkv_us.way, raw.way) == (case.way, f"raw_{case.transport}")
    assert p2pkv_us.samples == raw.samples == (4 if case.blocks > 1 else 40) and p2pkv_us.over.keys() == {raw.way}
    assert p2pkv_us.cpu_s_gb.keys() == raw.cpu_s_gb.keys() == {"owner", "reader"}


@pytest.mark.long
def test_reads_stay_remote_when_the_reader_keeps_every_block() -> None:
    with fleet() as agents:
        ring = fetch.BlockRing(AgentPair(agents, FetchCase("tcp", "load", 4, 4 * KIB), Hosts()), 2)
        assert all(ring.read() for _ in range(5))
