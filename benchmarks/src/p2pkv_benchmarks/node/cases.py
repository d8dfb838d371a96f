"""The rows of ``p2pkv bench node``: their hardware and limits."""

from __future__ import annotations

import enum
from functools import partial
from typing import Final, NamedTuple

import msgspec

from p2pkv_benchmarks.node.models import QWEN3_5_397B, PromptSize, deepseek_v4_flash, prompt_size, qwen3_32b
from p2pkv_benchmarks.node.simulated.hardware import Hardware
from p2pkv_benchmarks.saves_replica import Model

PREFILL_TOKENS_PER_S: Final = 50_000
"""The prefill rate of a fast replica of a hybrid model."""


class Size(NamedTuple):
    """The sizes of a run. Arenas that must be full have ``full_arena_bytes``."""

    dense_tokens: int
    hybrid_tokens: int
    arena_bytes: int
    full_arena_bytes: int


FULL_SIZE: Final = Size(100_000, 200_000, arena_bytes=1 << 40, full_arena_bytes=256 << 30)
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
    PREFILL = enum.auto()


class Case(NamedTuple):
    """One measurement. If the hardware has storage, hits come from there, and saves go there.

    Attributes:
        source: the name by which ``--source`` selects the case.
        slowdown: the factor by which the clock is slowed. It is as high as the run's duration allows.
        variant: tells the cases of one source apart, if their ranks do not.
        replicas: the number of the node's replicas that prefill at once.
    """

    source: str
    title: str
    workload: Workload
    hardware: Hardware
    model: Model = qwen3_32b(ranks=1)
    slowdown: int = 1
    samples: int = 3
    variant: str = ""
    replicas: int = 1

    @property
    def name(self) -> str:
        """The case's unique name."""
        return f"{self.source}.{self.variant or f'tp{self.ranks}'}"

    @property
    def ranks(self) -> int:
        """The number of GPUs that load or save."""
        return self.replicas * self.model.ranks

    @property
    def is_hybrid(self) -> bool:
        """Whether the model has several KV cache groups. Such a case runs only in real time."""
        return len(self.model.groups) > 1

    @property
    def runs_in_real_time(self) -> bool:
        """Whether the case is timed with one core per agent. The simulation of S3 would take much of that core."""
        return self.workload not in (Workload.REGISTER, Workload.OVERFLOW) and not self.hardware.has_bucket

    def prompt(self, size: Size) -> PromptSize:
        """Return the size of each of the case's prompts."""
        return prompt_size(self.model, size.hybrid_tokens if self.is_hybrid else size.dense_tokens)

    def bottleneck(self, size: Size = FULL_SIZE) -> tuple[str, float]:
        """Return the slowest simulated device on the case's path, and the bytes of blocks that it passes per second."""
        hardware = self.hardware
        prompt = self.prompt(size)
        if self.workload is Workload.PREFILL:
            return "prefill", self.replicas * PREFILL_TOKENS_PER_S * prompt.arena_bytes / prompt.tokens
        rates = {"PCIe": prompt.arena_bytes / prompt.rank_bytes * hardware.gpu_rate}
        if hardware.has_bucket or self.workload not in (Workload.LOCAL_HIT, Workload.SAVE):
            rates["network"] = hardware.network_rate
        if hardware.drives:
            drive_rate = hardware.drive_write_rate if self.workload is Workload.SAVE else hardware.drive_read_rate
            rates["drives"] = hardware.drives * drive_rate
        device = min(rates, key=rates.__getitem__)
        return device, rates[device]


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one run of a case. Each workload sets only some fields.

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
TP8: Final = qwen3_32b(ranks=8)
HYBRID_SAMPLES: Final = 5


def _hybrid_cases(source: str, loading: Model, prefilling: Model) -> list[Case]:
    """Return the hits of a replica on eight GPUs, and the saves of as many replicas as fit on them."""
    hit = partial(Case, source, model=loading, samples=HYBRID_SAMPLES)
    prefill = partial(Case, source, model=prefilling, samples=1, replicas=loading.ranks // prefilling.ranks)
    return [
        hit("Local memory", Workload.LOCAL_HIT, NODE, variant="memory"),
        hit("A peer's memory", Workload.PEER_HIT, ONE_NIC, variant="peer"),
        hit("Eight local drives", Workload.LOCAL_HIT, EIGHT_DRIVES, variant="disk"),
        prefill("Saving to a full arena", Workload.PREFILL, NODE, variant="prefill"),
    ]


CASES: Final = (
    Case("registration", "Registration of the arena", Workload.REGISTER, NODE, TP8),
    Case("pool", "Overflow that the pool keeps, in a pod", Workload.OVERFLOW, POD, slowdown=2),
    Case("memory", "Local memory", Workload.LOCAL_HIT, NODE, slowdown=5),
    Case("memory", "Local memory", Workload.LOCAL_HIT, NODE, TP8, slowdown=40),
    Case("peer", "A peer's memory, one NIC", Workload.PEER_HIT, ONE_NIC, slowdown=15),
    Case("full-arena", "A peer's memory, into a full arena", Workload.FULL_ARENA_HIT, NODE, TP8, slowdown=40),
    Case("pages", "A peer's GPU pages, one NIC", Workload.PAGES_HIT, ONE_NIC, slowdown=5),
    Case("disk", "Eight local drives", Workload.LOCAL_HIT, EIGHT_DRIVES, slowdown=10),
    Case("peer-disk", "A peer's two drives, 100 Gb/s", Workload.PEER_HIT, TWO_DRIVES, slowdown=4),
    Case("s3", "S3", Workload.LOCAL_HIT, S3, slowdown=2),
    Case("s3-slow-get", "S3, with one GET of 4 s", Workload.LOCAL_HIT, SLOW_S3, slowdown=2, samples=1),
    Case("prefill", "Saving to memory", Workload.SAVE, NODE, TP8, slowdown=20),
    Case("prefill-to-disk", "Saving to eight drives", Workload.SAVE, EIGHT_DRIVES, TP8, slowdown=4),
    Case("prefill-to-s3", "Saving to S3", Workload.SAVE, S3, samples=1),
    # With data-parallel attention, each rank of DeepSeek-V4 prefills its own prompts.
    *_hybrid_cases("window", deepseek_v4_flash(ranks=8), deepseek_v4_flash(ranks=1)),
    *_hybrid_cases("state", QWEN3_5_397B, QWEN3_5_397B),
)
SOURCES: Final = tuple(dict.fromkeys(case.source for case in CASES))
