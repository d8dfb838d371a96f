"""The rows of ``p2pkv bench node``: their hardware and limits."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

import msgspec

from p2pkv.bench.node.simulated.hardware import Hardware
from p2pkv.bench.saves_replica import Model

MODEL: Final = Model("Qwen3-32B", layers=64, block_bytes=16 << 20, ranks=1, block_tokens=64)


class Size(NamedTuple):
    """The sizes of a run. Arenas that must be full have ``full_arena_bytes``."""

    prompt_blocks: int
    arena_bytes: int
    full_arena_bytes: int


FULL_SIZE: Final = Size(100_000 // MODEL.block_tokens, arena_bytes=1 << 40, full_arena_bytes=256 << 30)
QUICK_SIZE: Final = Size(*(value // 8 for value in FULL_SIZE))


class Workload(enum.Enum):
    """What a case does."""

    REGISTER = enum.auto()
    OVERFLOW = enum.auto()
    LOCAL_HIT = enum.auto()
    PEER_HIT = enum.auto()
    FULL_ARENA_HIT = enum.auto()
    PAGES_HIT = enum.auto()
    SAVE = enum.auto()


class Case(NamedTuple):
    """One measurement. If the hardware has storage, hits come from there, and saves go there.

    Attributes:
        source: the name by which ``--source`` selects the case.
        slowdown: the factor by which the clock is slowed. It is as high as the run's duration allows.
    """

    source: str
    title: str
    workload: Workload
    hardware: Hardware
    ranks: int = 1
    slowdown: int = 1
    samples: int = 3

    @property
    def name(self) -> str:
        """The case's unique name."""
        return f"{self.source}.tp{self.ranks}"

    def bottleneck(self) -> tuple[str, float]:
        """Return the slowest simulated device on the case's path, and its bytes per second."""
        hardware = self.hardware
        rates = {"PCIe": self.ranks * hardware.gpu_rate}
        if hardware.has_bucket or self.workload not in (Workload.LOCAL_HIT, Workload.SAVE):
            rates["network"] = hardware.network_rate
        if hardware.drives:
            drive_rate = hardware.drive_write_rate if self.workload is Workload.SAVE else hardware.drive_read_rate
            rates["drives"] = hardware.drives * drive_rate
        device = min(rates, key=rates.__getitem__)
        return device, rates[device]


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a case. Each workload sets only some fields.

    Attributes:
        gb_s: the throughput of each sample, which is 0 if a load failed.
        from_source: the fraction of the blocks that the agent's counters attribute to the case's path.
        loop_ms_per_gb: the real CPU time of the busiest agent's event loop.
        percent: the share of the arena that is registered, or of the overflow that is still cached.
        handles: the registrations that all workers together need for the whole arena.
    """

    gb_s: list[float] = []
    from_source: float | None = None
    loop_ms_per_gb: float | None = None
    percent: float | None = None
    handles: int | None = None


RATE_OF_100_GBIT: Final = 11.5e9
NODE: Final = Hardware()
ONE_NIC: Final = Hardware(network_rate=48e9)
POD: Final = Hardware(network_rate=RATE_OF_100_GBIT, reports_speed=False)
EIGHT_DRIVES: Final = Hardware(drives=8)
TWO_DRIVES: Final = Hardware(network_rate=RATE_OF_100_GBIT, drives=2)
S3: Final = Hardware(network_rate=RATE_OF_100_GBIT, has_bucket=True)
SLOW_S3: Final = msgspec.structs.replace(S3, slow_get=100)

CASES: Final = (
    Case("registration", "Registration of the arena", Workload.REGISTER, NODE, ranks=8),
    Case("pool", "Overflow that the pool keeps, in a pod", Workload.OVERFLOW, POD, slowdown=2),
    Case("memory", "Local memory", Workload.LOCAL_HIT, NODE, slowdown=5),
    Case("memory", "Local memory", Workload.LOCAL_HIT, NODE, ranks=8, slowdown=40),
    Case("peer", "A peer's memory, one NIC", Workload.PEER_HIT, ONE_NIC, slowdown=15),
    Case("full-arena", "A peer's memory, into a full arena", Workload.FULL_ARENA_HIT, NODE, ranks=8, slowdown=40),
    Case("pages", "A peer's GPU pages, one NIC", Workload.PAGES_HIT, ONE_NIC, slowdown=5),
    Case("disk", "Eight local drives", Workload.LOCAL_HIT, EIGHT_DRIVES, slowdown=10),
    Case("peer-disk", "A peer's two drives, 100 Gb/s", Workload.PEER_HIT, TWO_DRIVES, slowdown=4),
    Case("s3", "S3", Workload.LOCAL_HIT, S3, slowdown=2),
    Case("s3-slow-get", "S3, with one GET of 4 s", Workload.LOCAL_HIT, SLOW_S3, slowdown=2, samples=1),
    Case("prefill", "Saving to memory", Workload.SAVE, NODE, ranks=8, slowdown=20),
    Case("prefill-to-disk", "Saving to eight drives", Workload.SAVE, EIGHT_DRIVES, ranks=8, slowdown=4),
    Case("prefill-to-s3", "Saving to S3", Workload.SAVE, S3, samples=1),
)
SOURCES: Final = tuple(dict.fromkeys(case.source for case in CASES))
