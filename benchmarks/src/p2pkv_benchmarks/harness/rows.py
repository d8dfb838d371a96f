"""The result rows that several benchmarks report."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from p2pkv.bench.report import Row, percentile, ratio, rounded


class Figure(Row, frozen=True, kw_only=True):
    """Result row with one named measurement."""

    case: str
    value: float | None
    unit: str


class Times(Row, frozen=True, kw_only=True):
    """Result row with the latency percentiles and throughput of a repeatedly timed block read.

    Attributes:
        failed: the number of reads that missed a block. These reads are excluded from the percentiles.
        p10_us: the 10th percentile latency, which approximates the latency without CPU contention.
        over: maps the name of each baseline in the same run to this row's p50 divided by the baseline's p50.
        cpu_s_gb: the CPU seconds used per 10^9 bytes, on the sending ("owner") and receiving ("reader") side.
    """

    case: str
    way: str
    transport: str
    link: str
    blocks: int
    block_bytes: int
    samples: int
    failed: int
    p10_us: float | None
    p50_us: float | None
    p90_us: float | None
    p99_us: float | None
    gb_s: float | None
    over: dict[str, float | None] = msgspec.field(default_factory=dict)
    cpu_s_gb: dict[str, float | None] = msgspec.field(default_factory=dict)


def times(
    seconds: Sequence[float],
    *,
    case: str,
    way: str,
    transport: str = "",
    link: str = "",
    blocks: int,
    block_bytes: int,
    failed: int = 0,
    limits: Mapping[str, Sequence[float]] = {},
    cpu: Mapping[str, float] = {},
) -> Times:
    """Summarize latency samples as a result row. Throughput is computed from the median latency, in 10^9 bytes per
    second.

    Args:
        limits: maps the name of each baseline to its latency samples, which are used to compute latency ratios.
        cpu: the total CPU seconds used on the sending ("owner") and receiving ("reader") side.
    """
    median = percentile(seconds, 50)
    moved_gb = len(seconds) * blocks * block_bytes / 1e9
    return Times(
        case=case,
        way=way,
        transport=transport,
        link=link,
        blocks=blocks,
        block_bytes=block_bytes,
        samples=len(seconds),
        failed=failed,
        p10_us=rounded(percentile(seconds, 10) * 1e6),
        p50_us=rounded(median * 1e6),
        p90_us=rounded(percentile(seconds, 90) * 1e6),
        p99_us=rounded(percentile(seconds, 99) * 1e6),
        gb_s=rounded(blocks * block_bytes / median / 1e9),
        over={name: rounded(ratio(median, percentile(samples, 50))) for name, samples in limits.items()},
        cpu_s_gb={side: rounded(ratio(used, moved_gb)) for side, used in cpu.items()},
    )
