"""The systems, layouts and workloads of the SGLang benchmark, and the messages to and from its replicas."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Final, NamedTuple, TypeVar

import msgspec

from p2pkv.errors import InvalidArgument

RIVAL: Final = "sglang"
PAGE_TOKENS: Final = 64
DEADLINE_MS: Final = 30_000
"""p2pkv's ``deadline_ms``. Like ``wait_complete`` in the other systems, it lets a slow hit be measured."""

Choice = TypeVar("Choice", bound=StrEnum)


class System(StrEnum):
    """A store and its connector.

    ``mooncake-prefetch`` is Mooncake's linker with background lookups and loads, and ``mooncake-buffer`` is its HiCache
    backend with ``buffer_only``.
    """

    P2PKV_LINKER = "p2pkv-linker"
    P2PKV_HICACHE = "p2pkv-hicache"
    MOONCAKE_LINKER = "mooncake-linker"
    MOONCAKE_PREFETCH = "mooncake-prefetch"
    MOONCAKE_HICACHE = "mooncake-hicache"
    MOONCAKE_BUFFER = "mooncake-buffer"

    @property
    def is_p2pkv(self) -> bool:
        """Whether p2pkv is the store."""
        return self.startswith("p2pkv")

    @property
    def is_hicache(self) -> bool:
        """Whether the connector is a storage backend behind HiCache's host pool."""
        return self.endswith(("hicache", "buffer"))

    @property
    def hicache_ratio(self) -> float:
        """The size of HiCache's host pools over that of the device pools. These are SGLang's defaults."""
        if self is System.MOONCAKE_BUFFER:
            return 1.2
        return 2.0 if self.is_hicache else 0.0


class PoolLayout(StrEnum):
    """The KV of one rank. :mod:`p2pkv_benchmarks.sglang.pools` has the shapes."""

    DENSE = "dense"
    LATENT = "latent"
    RECURRENT = "recurrent"


class Case(StrEnum):
    """What is measured: a hit from the node's own store, a hit from a peer's, or the sessions that a store keeps."""

    NODE = "node"
    PEER = "peer"
    SESSIONS = "sessions"


class Selection(NamedTuple):
    """The rows to measure."""

    systems: Sequence[System]
    layouts: Sequence[PoolLayout]
    cases: Sequence[Case]


class Workload(NamedTuple):
    """The sizes of a run. ``host_bytes`` is the host memory of the sessions, including HiCache's pools."""

    hit_tokens: int
    hit_rounds: int
    turn_tokens: int
    turns: int
    host_bytes: int


FULL: Final = Workload(hit_tokens=100_032, hit_rounds=5, turn_tokens=2_048, turns=4, host_bytes=1 << 30)
QUICK: Final = FULL._replace(hit_rounds=1, host_bytes=512 << 20)


class Store(msgspec.Struct, frozen=True):
    """How a replica reaches its store: an agent's socket, or Mooncake's master and the replica's share of its pool."""

    address: str
    host: str = ""
    segment_bytes: int = 0


class Sizes(msgspec.Struct, frozen=True):
    """The bytes of a token's KV, of a recurrent state, and of the host pools that the replica's connector needs."""

    token_bytes: int
    state_bytes: int
    host_pool_bytes: int


class Prefill(msgspec.Struct, frozen=True):
    """The outcome of one request, up to the moment when its cached tokens are in the device pools.

    Attributes:
        is_correct: whether every byte of the cached tokens and of their recurrent state was right.
        held_s: the time in calls to the cache on the scheduler's thread, without ``layer_wait_s``.
        layer_wait_s: the time for which the forward pass waited for layers.
    """

    cached_tokens: int
    is_correct: bool
    load_s: float
    held_s: float
    longest_call_s: float
    layer_wait_s: float


def is_requested(rivals: Sequence[str]) -> bool:
    """Return whether ``--rival`` names this benchmark."""
    return any(rival.partition(":")[0] == RIVAL for rival in rivals)


def select(rivals: Sequence[str]) -> Selection:
    """Parse ``sglang[:WORD...]``. Each word narrows the run to a system, a layout or a case.

    Raises:
        InvalidArgument: a word is unknown, or ``rivals`` names a further baseline.
    """
    if len(rivals) > 1:
        raise InvalidArgument(f"--rival {RIVAL} cannot be combined with other baselines", hint="Run them separately.")
    words = rivals[0].split(":")[1:]
    known = [*System, *PoolLayout, *Case]
    for word in words:
        if word not in known:
            raise InvalidArgument("unknown system, layout or case", word=word, hint=f"Choose from {', '.join(known)}.")

    def chosen(kind: type[Choice]) -> list[Choice]:
        return [each for each in kind if each in words] or list(kind)

    return Selection(chosen(System), chosen(PoolLayout), chosen(Case))
