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

import random
from collections.abc import Sequence
from typing import Final, Protocol

from p2pkv.bench.harness import report
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_most, percentile, ratio, rounded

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


class TtftPair(Protocol):
    """The result of sending the same prompt to an engine with p2pkv and to an engine without p2pkv."""

    @property
    def with_s(self) -> float: ...
    @property
    def without_s(self) -> float: ...
    @property
    def from_peer_tokens(self) -> int: ...
    @property
    def right(self) -> bool: ...


class TtftEngines(Protocol):
    """The engines under test. :class:`p2pkv.demo.ttft.ThrottledEngines` implements this interface."""

    def set_rate(self, bits_per_s: float) -> None: ...
    def measure_hit(self, tokens: int) -> TtftPair: ...
    def measure_miss(self, tokens: int) -> TtftPair: ...
    def peer_requests(self) -> int: ...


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
    engines: TtftEngines,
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
    samples: dict[tuple[int, float], list[TtftPair]] = {(tokens, rate): [] for rate in rates for tokens in lengths}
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
        "ttft", [*points, cold_miss], check_targets(points, cold_miss, requests, rates[0]), quick=quick
    )


def needs_more_samples(samples: Sequence[TtftPair]) -> bool:
    """Return whether a measurement is close enough to failing the benchmark to need more samples.

    More samples are needed if the median TTFT with p2pkv, divided by the median TTFT without p2pkv, exceeds
    ``RESAMPLE_RATIO``.
    """
    with_s, without_s = (
        percentile(times, 50) for times in zip(*((p.with_s, p.without_s) for p in samples), strict=True)
    )
    return ratio(with_s, without_s) > RESAMPLE_RATIO


def point(tokens: int, rate: float, samples: Sequence[TtftPair], first: float | None = None) -> TtftRow:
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
