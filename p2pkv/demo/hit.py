"""Runs the two vLLM engines of ``p2pkv bench hit``, with their agents in separate network namespaces."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import Final

from p2pkv.bench.harness import netns
from p2pkv.bench.harness.hosts import hosts_of
from p2pkv.bench.harness.netns import Network
from p2pkv.bench.harness.raw_tcp import RawTcp
from p2pkv.bench.hit import SAMPLES, Sample, Workload
from p2pkv.demo.cluster import CHUNK_TOKENS, IN_PROCESS_WORKER, Connector, context_tokens, token_bytes
from p2pkv.demo.measure import complete, prompt_of, wait_visible
from p2pkv.demo.progress import Progress
from p2pkv.demo.run import warm
from p2pkv.demo.ttft import ANSWER_TOKENS, HOLDER, READER, SETTLE_S, THREADS, HostedCluster
from p2pkv.errors import InvalidArgument, Unavailable

RAW_READS: Final = 5
SUFFIX_TOKENS: Final = 1
"""The tokens after the cached prefix. An engine always computes the last one."""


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
    python: Path, model: Path, workload: Workload, connector: Connector, progress: Progress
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
