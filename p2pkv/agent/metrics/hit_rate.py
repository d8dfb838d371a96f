"""Metrics that explain the hit rate: savings, computed tokens by cause, and the capacity curve."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate

from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.utils import floatToGoString

from p2pkv.web.prometheus import counter, gauge
from p2pkv.wire.causes import EVICTION_AGES_S, MissTotals
from p2pkv.wire.curve import CapacityCurve
from p2pkv.wire.saved import SavedPrefill


def savings(saved: SavedPrefill) -> Iterator[Metric]:
    """Yield what p2pkv saved this node's engines."""
    text = "Prompt tokens that p2pkv saved beyond the engines' own caches."
    yield counter("p2pkv_saved_prompt_tokens", text, saved.tokens)
    text = "Estimated prefill time of the saved prompt tokens, except the untimed ones."
    yield counter("p2pkv_saved_prompt_seconds", text, saved.prefill_us / 1e6)
    text = "Saved prompt tokens whose engine had not measured its prefill rate."
    yield counter("p2pkv_saved_prompt_untimed_tokens", text, saved.untimed_tokens)
    text = "Tokens loaded by clients that do not report their savings."
    yield counter("p2pkv_unconfirmed_tokens", text, saved.unconfirmed_tokens)


def causes(totals: MissTotals) -> Iterator[Metric]:
    """Yield the counters of this node's engines. Their sums over all nodes are the cell's."""
    yield counter("p2pkv_prompt_tokens", "Prompt tokens of this node's engines, cached or not.", totals.prompt_tokens)
    text = "Prompt tokens of this node's vLLM and SGLang engines, each once, by source of KV."
    yield counter("p2pkv_prompt_tokens_by_source", text, totals.sources, by="source")
    text = "Prompt tokens of clients that report no sources, which the hit rate omits."
    yield counter("p2pkv_unreported_prompt_tokens", text, totals.unreported_tokens)
    text = "Prompt tokens that this node's engines computed, by cause."
    yield counter("p2pkv_computed_tokens", text, totals.computed, by="cause")
    bounds = [*map(floatToGoString, EVICTION_AGES_S), "+Inf"]
    yield HistogramMetricFamily(
        "p2pkv_evicted_token_age_seconds",
        "Time from a token's eviction until an engine computed it again.",
        buckets=list(zip(bounds, accumulate(totals.evicted_by_age), strict=True)),
        sum_value=totals.evicted_token_seconds,
    )
    text = "How long this node remembers blocks that left the cell. Older ones count as `new`."
    yield gauge("p2pkv_eviction_history_seconds", text, totals.history_s)


def capacity_curve(curve: CapacityCurve | None, dropped_lookups: int) -> Iterator[Metric]:
    """Yield the cell's curve, which is the same on every node. Without a curve, its points have no samples."""
    points = {
        "unlimited" if each.scale is None else f"{each.scale:g}": each for each in (curve.points if curve else ())
    }
    text = "The cell's simulated hit rate at a multiple of its memory. Absent without recent lookups."
    rates = {scale: each.hit_rate for scale, each in points.items()}
    yield gauge("p2pkv_capacity_curve_hit_ratio", text, rates, by="scale")
    text = "1 while the curve is absent, or has seen too little traffic to be reliable."
    yield gauge("p2pkv_capacity_curve_warming_up", text, int(curve is None or curve.warming_up))
    text = "This node's sampled lookups that reached no simulation."
    yield counter("p2pkv_capacity_curve_dropped_lookups", text, dropped_lookups)
