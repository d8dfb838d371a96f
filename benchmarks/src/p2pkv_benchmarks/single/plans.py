"""The systems and cases that each command measures."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS

TOKEN_BYTES: Final = 256
SCALED_MBIT_S: Final = pace.link_bits_per_s(TOKEN_BYTES) / 1e6
FAST_MBIT_S: Final = 100_000.0
"""A link so fast that the CPUs limit a transfer. The scaled link hides work that overlaps with the transfer."""
LONG_TOKENS: Final = 50_000
BASELINE: Final = "vllm"
RAW_TCP: Final = "raw TCP"


class Source(enum.StrEnum):
    """Where a prompt's KV comes from."""

    MISS = "miss"
    GPU = "own GPU pages"
    HOST = "own host memory"
    SSD = "own SSD"
    SHARED = "shared directory"
    PEER_GPU = "peer's GPU pages"
    PEER_HOST = "peer's host memory"


OWN: Final = (Source.HOST, Source.GPU)
"""The sources whose hits reuse the prompt of a miss. In this order, the first hit fills the pages for the second."""
PEERS: Final = (Source.PEER_GPU, Source.PEER_HOST)
STORAGE: Final = (Source.SSD, Source.SHARED)


class State(enum.StrEnum):
    """What the engines do during a request. The reader serves it, and the holder is its peer."""

    IDLE = "idle"
    HOLDER_BUSY = "holder prefills"
    READER_BUSY = "reader decodes"
    HOLDER_STOPPED = "holder stopped"
    HOLDER_DEAD = "holder dead"


class System(NamedTuple):
    """A cache, configured for hits from ``sources``. ``settings`` are the agent's, and ``options`` the connector's."""

    cache: str
    sources: Sequence[Source]
    connector: Connector = Connector.PAGES
    settings: Mapping[str, str] = {}
    options: Mapping[str, bool] = {}

    @property
    def name(self) -> str:
        """The system's name in reports."""
        return self.cache if self.connector is Connector.PAGES else f"{self.cache}-{self.connector}"


VLLM: Final = System(BASELINE, (Source.MISS, Source.GPU))
OFFLOAD: Final = System("offload", (Source.MISS, *OWN))
MOONCAKE: Final = System("mooncake", (Source.MISS, *OWN, Source.PEER_HOST))
P2PKV: Final = MOONCAKE._replace(cache="p2pkv")
PAGES_ONLY: Final = System("p2pkv", [Source.PEER_GPU], options={"save": False})
WITH_STORAGE: Final = tuple(
    System(
        "p2pkv",
        [source],
        settings={write: "through", "pool.enabled": "false"},
        options={"cost_aware": False},
    )
    for source, write in zip(STORAGE, ("disk.write", "shared.write"), strict=True)
)


class Phase(NamedTuple):
    """Hits that take turns at one link speed."""

    cases: Sequence[tuple[Source, State]]
    mbit_s: float = SCALED_MBIT_S


class Plan(NamedTuple):
    """A benchmark. Its first system is vLLM alone, ``lengths`` are in tokens, and a round samples each case once."""

    name: str
    systems: Sequence[System]
    lengths: Sequence[int]
    phases: Sequence[Phase]
    rounds: int
    decode_rounds: int = 0

    def misses(self, tokens: int) -> int:
        """Return the number of misses to measure at a length."""
        return self.rounds if tokens < LONG_TOKENS else min(self.rounds, 2)


def hit(tokens: int | None, connectors: Sequence[Connector], *, quick: bool) -> Plan:
    """Plan a miss, a hit from each tier, and a decode step."""
    systems = [VLLM, OFFLOAD, OFFLOAD._replace(sources=[Source.SSD]), MOONCAKE]
    systems += [P2PKV._replace(connector=each) for each in dict.fromkeys(connectors)]
    systems += [PAGES_ONLY, *WITH_STORAGE] if Connector.PAGES in connectors else []
    lengths = [tokens - tokens % CHUNK_TOKENS] if tokens else [4_096] if quick else [4_096, 100_096]
    every_tier = Phase([(source, State.IDLE) for source in (*OWN, *STORAGE, *PEERS)])
    phases = [every_tier, Phase([(Source.PEER_HOST, State.IDLE)], FAST_MBIT_S)]
    return Plan("hit", systems, lengths, phases, rounds=1 if quick else 7, decode_rounds=1 if quick else 7)


def ttft(lengths: Sequence[int], mbit_s: Sequence[float], *, quick: bool) -> Plan:
    """Plan hits from a peer on ever slower links, where p2pkv must choose between fetching and recomputing."""
    lengths = lengths or ((256, 2_048) if quick else (256, 1_024, 4_096, 8_192))
    mbit_s = mbit_s or ((400.0, 10.0) if quick else (400.0, 100.0, 25.0, 10.0))
    phases = [Phase([(Source.PEER_HOST, State.IDLE)], each) for each in sorted(set(mbit_s), reverse=True)]
    return Plan("ttft", [VLLM, P2PKV], sorted(set(lengths)), phases, rounds=3 if quick else 5)


def busy(transport: str, *, quick: bool) -> Plan:
    """Plan hits while the reader's or the holder's engine is busy, and then while the holder's is stopped or dead."""
    settings = {} if transport == "auto" else {"transport.kind": transport}
    systems = [VLLM, OFFLOAD, MOONCAKE, *(each._replace(settings=settings) for each in (P2PKV, PAGES_ONLY))]
    cases = [(source, state) for state in (State.IDLE, State.READER_BUSY) for source in (*OWN, *PEERS)]
    cases += [(source, State.HOLDER_BUSY) for source in PEERS]
    failures = [Phase([(Source.PEER_HOST, state)]) for state in (State.HOLDER_STOPPED, State.HOLDER_DEAD)]
    return Plan("busy", systems, [4_096], [Phase(cases), *failures], rounds=1 if quick else 7)
