"""Runs the three vLLM engines of ``p2pkv bench ttft``.

The first engine (the holder) computes prompts, and its node serves their KV blocks over a rate-limited link. The second
engine (the reader) fetches those KV blocks. The third engine runs without p2pkv as a baseline. The agents of the holder
and the reader run in separate network namespaces, and the engines connect to their agents over Unix sockets.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from p2pkv.bench.harness import netns
from p2pkv.bench.harness.netns import Network
from p2pkv.demo.cluster import CHUNK_TOKENS, AgentNode, Cluster, Replica, find_vllm_python, make_model
from p2pkv.demo.measure import complete, prompt_of, scrape, total, wait_visible
from p2pkv.demo.progress import Progress
from p2pkv.demo.run import SUFFIX_TOKENS, warm
from p2pkv.errors import Unavailable

HOLDER = 0
READER = 1
ANSWER_TOKENS = 4
SETTLE_S = 0.6
THREADS = max(1, (os.cpu_count() or 2) // 2)
"""Number of CPU threads per engine. Only half of the CPUs are used, because vLLM's engine core process busy-waits for
its workers.

With one worker thread per CPU, the engine core process competes with the worker threads and occasionally makes a
request five times slower.
"""


class MeasuredPair(NamedTuple):
    """Measurements of one prompt on two engines, one with p2pkv and one without."""

    with_s: float
    without_s: float
    from_peer_tokens: int
    right: bool


@dataclass
class HostedCluster(Cluster):
    """A cluster whose agents each run in their own network namespace."""

    network: Network = field(kw_only=True)

    def _host(self, i: int) -> str:
        return self.network.address(i)

    def _prefix(self, i: int) -> list[str]:
        return self.network.prefix(i)

    def wait_for_agent(self, agent: AgentNode) -> None:
        """Wait until an agent is ready, polling it from within its network namespace."""
        with netns.inside(self.network.names[self.agents.index(agent)]):
            super().wait_for_agent(agent)


class ThrottledEngines:
    """The three engines of the TTFT benchmark: a holder that caches prompts, a reader that fetches their KV blocks, and
    a baseline without p2pkv. The holder's network link has an adjustable rate limit.
    """

    def __init__(self, cluster: Cluster, network: Network, model: Path) -> None:
        self._cluster = cluster
        self._network = network
        self._model = model.resolve().name
        self._holder: Replica
        self._reader: Replica
        self._plain: Replica
        self._rng = random.Random(time.time_ns())
        self._seeds = iter(range(self._rng.randrange(1 << 40), 1 << 62))

    def start(self, progress: Progress) -> None:
        """Start the agents and engines, and warm them up."""
        cluster = self._cluster
        progress("starting two agents, each in its own network namespace")
        cluster.start_agents(2)
        progress("starting three vLLM engines (a minute or two on two cores)")
        self._holder = cluster.start_replica(cluster.agents[HOLDER], name="holder")
        self._reader = cluster.start_replica(cluster.agents[READER], name="reader")
        self._plain = cluster.start_replica(None, name="without p2pkv")
        cluster.wait_for(self._holder, self._reader, self._plain)
        warm(self._holder, self._reader, self._plain, progress=progress)
        for tokens in (256, 2048, 512, 1024, 4096):  # let the reader measure its prefill rate
            prompt = self._new(tokens)
            for replica in (self._reader, self._plain):
                complete(replica.url, prompt, max_tokens=ANSWER_TOKENS)

    def _new(self, tokens: int) -> list[int]:
        return prompt_of(next(self._seeds), tokens + SUFFIX_TOKENS)

    def _metrics(self, agent: int) -> dict[str, float]:
        with netns.inside(self._network.names[agent]):
            return scrape(self._cluster.agents[agent].http)

    def set_rate(self, bits_per_s: float) -> None:
        """Limit the egress bandwidth of the node that serves the KV blocks, in bits per second."""
        self._network.rate(HOLDER, bits_per_s)

    def measure_hit(self, tokens: int) -> MeasuredPair:
        """Cache a new prompt on the engine behind the rate-limited link, then measure the prompt's TTFT on the other
        two engines, with and without p2pkv.
        """
        prompt = self._new(tokens)
        complete(self._holder.url, prompt, max_tokens=1)
        with netns.inside(self._network.names[READER]):
            http = self._cluster.agents[READER].http
            wait_visible(http, self._model, prompt, tokens // CHUNK_TOKENS * CHUNK_TOKENS)
        return self._both(prompt)

    def measure_miss(self, tokens: int) -> MeasuredPair:
        """Measure the TTFT of a prompt that no node has cached, with and without p2pkv."""
        return self._both(self._new(tokens))

    def _both(self, prompt: list[int]) -> MeasuredPair:
        before = self._metrics(READER)
        answers = {}
        for replica in self._rng.sample([self._reader, self._plain], 2):
            with self._alone(replica):
                answers[replica.url] = complete(replica.url, prompt, max_tokens=ANSWER_TOKENS)
        with_p2pkv, plain = answers[self._reader.url], answers[self._plain.url]
        after = self._metrics(READER)
        name = "p2pkv_get_blocks_total"
        pulled = total(after, name, source="peer") - total(before, name, source="peer")
        return MeasuredPair(
            with_p2pkv.ttft_s, plain.ttft_s, round(pulled) * CHUNK_TOKENS, with_p2pkv.tokens == plain.tokens
        )

    @contextlib.contextmanager
    def _alone(self, replica: Replica) -> Iterator[None]:
        """A context manager that suspends all engines except ``replica``, so that their CPU usage does not disturb the
        measurement.
        """
        others = [each for each in (self._holder, self._reader, self._plain) if each is not replica]
        for each in others:
            each.child.signal(signal.SIGSTOP)
        try:
            time.sleep(SETTLE_S)
            yield
        finally:
            for each in others:
                each.child.signal(signal.SIGCONT)

    def peer_requests(self) -> int:
        """Return the number of KV block requests that the serving agent has received from the fetching agent."""
        samples = self._metrics(HOLDER)
        return round(total(samples, "p2pkv_served_requests_total") + total(samples, "p2pkv_served_pins_total"))


@contextlib.contextmanager
def throttled(*, model_dir: Path, progress: Progress) -> Iterator[ThrottledEngines]:
    """Start and warm up the TTFT benchmark's engines, and stop them on exit.

    Raises:
        ConfigError: vLLM is not installed.
        Unavailable: rate-limited network namespaces cannot be created on this host.
        ProcessFailed: an agent or engine did not start.
    """
    if why := netns.unavailable_reason(rates=True):
        raise Unavailable("cannot create network namespaces", reason=why, hint="Run as root, with iproute2 installed.")
    python = find_vllm_python()
    model = make_model(python, model_dir, progress)
    with (
        Network(2) as network,
        HostedCluster(
            python=python,
            model=model,
            transport="tcp",
            threads=THREADS,
            progress=progress,
            network=network,
            engines_may_be_stopped=True,
        ) as cluster,
    ):
        engines = ThrottledEngines(cluster, network, model)
        engines.start(progress)
        yield engines
