"""``p2pkv bench ttft``: measure TTFT with and without p2pkv, across prompt lengths and link speeds.

The benchmark runs three real engines. The first engine is behind a throttled network link and prefills each prompt. The
same prompt is then sent, in random order, to an engine with p2pkv and to an engine without p2pkv. Prompts that no node
has cached are measured too.

No prompt is reused between samples. As in production, the estimates of link speed and prefill rate carry over between
samples. Right after the link speed changes, the agent therefore chooses between fetching and recomputing with an
outdated estimate. The report shows the first prompt after each change separately.

If the result for any prompt length is near the pass/fail threshold, all prompt lengths at that link speed get more
samples. No sample is discarded. These two rules avoid selection bias.
"""

from __future__ import annotations

import contextlib
import random
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.harness import netns, report
from p2pkv.bench.harness.agents import OVER_TCP
from p2pkv.bench.harness.hosted import ANSWER_TOKENS, HOLDER, READER, SETTLE_S, THREADS, HostedCluster, engine_overrides
from p2pkv.bench.harness.netns import Network
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_most, percentile, ratio, rounded
from p2pkv.errors import Unavailable
from p2pkv.launch.cluster import Cluster, Replica, warm
from p2pkv.launch.completions import SUFFIX_TOKENS, complete, prompt_of
from p2pkv.launch.engine import CHUNK_TOKENS, find_vllm_python
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.model import make_model
from p2pkv.launch.queries import wait_visible

TOKENS: Final = (256, 512, 1024, 2048, 4096, 8192)
TOKENS_QUICK: Final = (256, 2048)
RATES: Final = (10e9, 1e9, 100e6, 30e6, 10e6)
RATES_QUICK: Final = (10e9, 10e6)
REPEATS: Final = 3
REPEATS_QUICK: Final = 2
RESAMPLE_RATIO: Final = 0.95
EXTRA_SAMPLES: Final = 4
EXTRA_SAMPLES_LONG: Final = {4096: 2, 8192: 1}
"""Number of extra TTFT samples to take for long prompts, keyed by prompt length in tokens.

Long prompts get fewer extra samples than short prompts to keep a run near 30 minutes. One sample takes 17 s at 4,096
tokens and 45 s at 8,192 tokens.

The benchmark measures the ratio of TTFT with p2pkv to TTFT without p2pkv. If the ratio for any prompt length exceeds
``RESAMPLE_RATIO``, extra samples are taken at that link speed.

Extra samples are needed because the ratio is noisy. In one test that fetched nothing, 14 single ratios ranged from 0.97
to 1.06, although the ratio of the medians was 1.001. A run has 30 combinations of prompt length and link speed, so with
only three samples each, the worst result would mostly reflect noise.
"""
COLD_TOKENS: Final = 1024
COLD: Final = 15
COLD_QUICK: Final = 3


class MeasuredPair(NamedTuple):
    """Measurements of one prompt on two engines, one with p2pkv and one without."""

    with_s: float
    without_s: float
    from_peer_tokens: int
    right: bool


class TtftRow(Row, frozen=True, kw_only=True):
    """The TTFT results for one prompt length at one link speed. Times are medians over all samples. The link speed is 0
    in the row for prompts that no node has cached.

    Attributes:
        pulled: the fraction of prompt tokens whose KV cache was fetched from the peer, over all samples.
        worst: the highest ratio of TTFT with p2pkv to TTFT without p2pkv in any single sample.
        first: the TTFT ratio of the first prompt sent after the link speed changed, or None if that prompt had a
            different length. That prompt is also included in the medians.
    """

    tokens: int
    mbit_s: float
    with_ms: float | None
    without_ms: float | None
    ratio: float | None
    worst: float | None
    first: float | None
    pulled: float
    repeats: int
    right: bool


def run(
    engines: ThrottledEngines,
    *,
    lengths: Sequence[int] = (),
    rates: Sequence[float] = (),
    quick: bool = False,
    progress: Progress | None = None,
) -> Report:
    """Measure TTFT for every prompt length at every link speed, from fastest to slowest. Then measure cold misses on
    the fastest link.

    ``lengths`` (in tokens) and ``rates`` (in bits per second) replace the default prompt lengths and link speeds.
    """
    progress = progress or Progress()
    lengths = sorted(set(lengths or (TOKENS_QUICK if quick else TOKENS)))
    rates = sorted(set(rates or (RATES_QUICK if quick else RATES)), reverse=True)
    repeats = REPEATS_QUICK if quick else REPEATS
    rng = random.Random(0)
    samples: dict[tuple[int, float], list[MeasuredPair]] = {(tokens, rate): [] for rate in rates for tokens in lengths}
    first: dict[tuple[int, float], float] = {}
    done = 0
    for rate in rates:
        engines.set_rate(rate)
        for _ in range(repeats):
            for tokens in rng.sample(lengths, len(lengths)):
                pair = engines.measure_hit(tokens)
                if not any(samples[each, rate] for each in lengths):
                    first[tokens, rate] = ratio(pair.with_s, pair.without_s)
                samples[tokens, rate].append(pair)
                done += 1
                progress.step("ttft", done, len(samples) * repeats)
        if not quick and any(needs_more_samples(samples[tokens, rate]) for tokens in lengths):
            progress.say(f"ttft: {rate / 1e6:.0f} Mb/s is near the limit; taking more samples of all prompt lengths")
            again = [tokens for tokens in lengths for _ in range(EXTRA_SAMPLES_LONG.get(tokens, EXTRA_SAMPLES))]
            for tokens in rng.sample(again, len(again)):
                samples[tokens, rate].append(engines.measure_hit(tokens))
    engines.set_rate(rates[0])
    before = engines.peer_requests()
    cold = [engines.measure_miss(COLD_TOKENS) for _ in range(COLD_QUICK if quick else COLD)]
    requests = engines.peer_requests() - before
    points = [point(tokens, rate, some, first.get((tokens, rate))) for (tokens, rate), some in samples.items()]
    cold_miss = point(COLD_TOKENS, 0.0, cold)
    return report.make_report(
        "ttft",
        [*points, cold_miss],
        check_targets(points, cold_miss, requests, rates[0]),
        quick=quick,
        overrides={"agents": OVER_TCP, "engines": engine_overrides()},
    )


def needs_more_samples(samples: Sequence[MeasuredPair]) -> bool:
    """Return whether a measurement is close enough to failing the benchmark to need more samples.

    More samples are needed if the median TTFT with p2pkv, divided by the median TTFT without p2pkv, exceeds
    ``RESAMPLE_RATIO``.
    """
    with_s, without_s = (
        percentile(times, 50) for times in zip(*((p.with_s, p.without_s) for p in samples), strict=True)
    )
    return ratio(with_s, without_s) > RESAMPLE_RATIO


def point(tokens: int, rate: float, samples: Sequence[MeasuredPair], first: float | None = None) -> TtftRow:
    """Summarize the samples of one prompt length and link speed as a result row."""
    with_s = percentile([each.with_s for each in samples], 50)
    without_s = percentile([each.without_s for each in samples], 50)
    return TtftRow(
        tokens=tokens,
        mbit_s=rate / 1e6,
        with_ms=rounded(with_s * 1e3),
        without_ms=rounded(without_s * 1e3),
        ratio=rounded(ratio(with_s, without_s)),
        worst=rounded(max(ratio(each.with_s, each.without_s) for each in samples)),
        first=None if first is None else rounded(first),
        pulled=sum(each.from_peer_tokens for each in samples) / (tokens * len(samples)),
        repeats=len(samples),
        right=all(each.right for each in samples),
    )


def check_targets(points: Sequence[TtftRow], cold_miss: TtftRow, requests: int, fastest: float) -> list[Target]:
    """Evaluate the TTFT benchmark's pass/fail criteria. Compared with recomputing, p2pkv must never be noticeably
    slower, and must be much faster on a fast link.
    """
    slowest = max((point.ratio or float("nan") for point in points), default=float("nan"))
    corner = max((point for point in points if point.mbit_s == fastest / 1e6), key=lambda point: point.tokens)
    wrong = sum(not point.right for point in [*points, cold_miss])
    return [
        at_most("ttft.never_slower", slowest, 1.05, "x", "median TTFT with vs. without p2pkv, at the worst point"),
        at_most(
            "ttft.fast_end", corner.ratio or float("nan"), 0.3, "x", "TTFT ratio, longest prompt on the fastest link"
        ),
        at_most("ttft.cold_miss", cold_miss.ratio or float("nan"), 1.02, "x", "TTFT ratio on a cold miss"),
        at_most("ttft.cold_miss_questions", requests, 0, "requests", "sent to peers on cold misses"),
        at_most("ttft.wrong_answers", wrong, 0, "points", "points at which the output tokens differed"),
    ]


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

    def start(self, progress: Callable[[str], None]) -> None:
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
def throttled(*, model_dir: Path, progress: Callable[[str], None]) -> Iterator[ThrottledEngines]:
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
