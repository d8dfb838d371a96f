"""``p2pkv bench hit``: measure what a hit costs when its KV is on a peer instead of in the engine's own cache.

One engine computes each prompt. A second engine, on another host, then serves it twice: first with the KV from the
peer, and then from its own cache. Raw TCP moves as many bytes between the same hosts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from statistics import median
from typing import Final, NamedTuple

from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_least, at_most, make_report, ratio, rounded

SAMPLES: Final = 9
SAMPLES_QUICK: Final = 2
TRANSFERS_MAX: Final = 2.0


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
    return make_report("hit", rows, targets, quick=quick)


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
    what = "extra TTFT of a hit from a peer vs. the raw transfer time"
    yield at_most(f"{name}.transfers", transfers, TRANSFERS_MAX, "x", what)
    fetched = min(each.cached_tokens for each in samples) / row.tokens
    yield at_least(f"{name}.fetched", fetched, 1.0, "of the prefix", "lowest share fetched from the peer")
    yield at_most(f"{name}.wrong_outputs", sum(not each.equal for each in samples), 0, "prompts", "outputs that differ")
