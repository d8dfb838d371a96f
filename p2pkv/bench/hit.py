"""``p2pkv bench hit``: measure what a hit costs when its KV is on a peer instead of in the engine's own cache.

One engine computes each prompt. A second engine, on another host, then serves it twice: first with the KV from the
peer, and then from its own cache. Raw TCP moves as many bytes between the same hosts.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from p2pkv.bench.harness import netns
from p2pkv.bench.harness.agents import OVER_TCP
from p2pkv.bench.harness.hosted import ANSWER_TOKENS, HOLDER, READER, SETTLE_S, THREADS, HostedCluster
from p2pkv.bench.harness.hosts import hosts_of
from p2pkv.bench.harness.netns import Network
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.raw_tcp import RawTcp
from p2pkv.bench.harness.report import Report, Row, Target, at_least, at_most, make_report, ratio, rounded
from p2pkv.errors import InvalidArgument, Unavailable
from p2pkv.launch.cluster import warm
from p2pkv.launch.completions import complete, prompt_of
from p2pkv.launch.engine import CHUNK_TOKENS, IN_PROCESS_WORKER, Connector
from p2pkv.launch.model import context_tokens, token_bytes
from p2pkv.launch.queries import wait_visible

SAMPLES: Final = 9
SAMPLES_QUICK: Final = 2
TRANSFERS_MAX: Final = 2.0
RAW_READS: Final = 5
SUFFIX_TOKENS: Final = 1
"""The tokens after the cached prefix. An engine always computes the last one."""
OVERRIDES: Final = {"agents": OVER_TCP, "engines": {"cost_aware": "false", **IN_PROCESS_WORKER}}


class Sample(NamedTuple):
    """The TTFTs of one prompt and the raw transfer time of its KV, in seconds.

    Attributes:
        cached_tokens: the tokens that the reader did not compute on its first request.
        equal: whether all three outputs are the same.
    """

    computed_s: float
    peer_s: float
    own_s: float
    raw_s: float
    cached_tokens: int
    equal: bool


class HitRow(Row, frozen=True, kw_only=True):
    """One connector's medians. ``transfers`` is the extra TTFT of a hit from a peer, in raw transfer times."""

    connector: str
    model: str
    tokens: int
    kv_mib: float | None
    samples: int
    computed_ms: float | None
    own_ms: float | None
    peer_ms: float | None
    raw_ms: float | None
    transfers: float | None


class Workload(NamedTuple):
    """The model's name, and the size of the shared prefix."""

    model: str
    tokens: int
    kv_bytes: int


Engines = AbstractContextManager[Callable[[], Sample]]
"""Runs two engines, and yields a function that measures a new prompt."""


def run(engines: Mapping[str, Engines], workload: Workload, *, quick: bool, progress: Progress) -> Report:
    """Measure each connector's engines in turn."""
    rows, targets, count = [], list[Target](), SAMPLES_QUICK if quick else SAMPLES
    for connector, pair in engines.items():
        samples = []
        with pair as measure:
            for done in range(count + 1):
                progress.step(f"{connector}: prompts", done, count + 1)
                samples.append(measure())
        del samples[0]  # it opened the connections
        rows.append(row := _row(connector, workload, samples))
        targets += _targets(row, samples)
    return make_report("hit", rows, targets, quick=quick, overrides=OVERRIDES)


def _row(connector: str, workload: Workload, samples: Sequence[Sample]) -> HitRow:
    computed, peer, own, raw = (1e3 * median(each) for each in zip(*(sample[:4] for sample in samples), strict=True))
    return HitRow(
        connector=connector,
        model=workload.model,
        tokens=workload.tokens,
        kv_mib=rounded(workload.kv_bytes / 2**20),
        samples=len(samples),
        computed_ms=rounded(computed),
        own_ms=rounded(own),
        peer_ms=rounded(peer),
        raw_ms=rounded(raw),
        transfers=rounded(ratio(peer - own, raw)),
    )


def _targets(row: HitRow, samples: Sequence[Sample]) -> Iterator[Target]:
    name, transfers = f"hit.{row.connector}", float("nan") if row.transfers is None else row.transfers
    what = f"{row.connector}: extra TTFT of a hit from a peer vs. the raw transfer time"
    yield at_most(f"{name}.transfers", transfers, TRANSFERS_MAX, "x", what)
    fetched = min(each.cached_tokens for each in samples) / row.tokens
    yield at_least(
        f"{name}.fetched", fetched, 1.0, "of the prefix", f"{row.connector}: lowest share fetched from the peer"
    )
    yield at_most(
        f"{name}.wrong_outputs",
        sum(not each.equal for each in samples),
        0,
        "prompts",
        f"{row.connector}: outputs that differ",
    )


def workload_of(model: Path, tokens: int) -> Workload:
    """Return the workload for a model's directory, with ``tokens`` rounded down to whole chunks.

    Raises:
        InvalidArgument: the prefix is shorter than a chunk, or does not fit the model's context.
    """
    tokens -= tokens % CHUNK_TOKENS
    limit = context_tokens(model) - SUFFIX_TOKENS - ANSWER_TOKENS
    if not 0 < tokens <= limit:
        raise InvalidArgument(f"--tokens must be between {CHUNK_TOKENS} and {limit} for this model")
    return Workload(model.resolve().name, tokens, tokens * token_bytes(model))


@contextlib.contextmanager
def engine_pair(
    python: Path, model: Path, workload: Workload, connector: Connector, progress: Callable[[str], None]
) -> Iterator[Callable[[], Sample]]:
    """Start both engines, and yield a function that measures a new prompt.

    Raises:
        Unavailable: network namespaces cannot be created.
        ProcessFailed: an agent or engine did not start.
    """
    if why := netns.unavailable_reason():
        raise Unavailable("cannot create network namespaces", reason=why, hint="Run as root, with iproute2 installed.")
    with (
        Network(2) as network,
        RawTcp(workload.kv_bytes, hosts_of(network)) as raw,
        HostedCluster(
            python=python,
            model=model,
            transport="tcp",
            capacity=str((SAMPLES + 3) * workload.kv_bytes),
            threads=THREADS,
            connector=connector,
            cost_aware=False,
            timer_slack_s=0.0,
            progress=progress,
            network=network,
        ) as cluster,
    ):
        raw.tune(buffers := [memoryview(bytearray(b"\1") * workload.kv_bytes)])
        progress(f"{connector}: starting two agents and two vLLM engines")
        cluster.start_agents(2)
        flags = ["--max-model-len", str(workload.tokens + SUFFIX_TOKENS + ANSWER_TOKENS)]
        holder, reader = (
            cluster.start_replica(cluster.agents[node], name=f"engine {node}", flags=flags, variables=IN_PROCESS_WORKER)
            for node in (HOLDER, READER)
        )
        cluster.wait_for(holder, reader)
        warm(holder, reader, progress=progress)
        seeds = itertools.count(1_000)

        def measure() -> Sample:
            prompt = prompt_of(next(seeds), workload.tokens + SUFFIX_TOKENS)
            computed = complete(holder.url, prompt, max_tokens=ANSWER_TOKENS)
            with netns.inside(network.names[READER]):
                wait_visible(cluster.agents[READER].http, workload.model, prompt, workload.tokens)
            hits = []
            for _ in range(2):
                time.sleep(SETTLE_S)
                hits.append(complete(reader.url, prompt, max_tokens=ANSWER_TOKENS))
            peer, own = hits
            raw_s = median(raw.read(buffers) for _ in range(RAW_READS))
            equal = computed.tokens == peer.tokens == own.tokens
            return Sample(computed.ttft_s, peer.ttft_s, own.ttft_s, raw_s, peer.cached_tokens, equal)

        yield measure
