"""Builds Prometheus metric families from plain values."""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import accumulate
from typing import Final, TypeVar

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    UnknownMetricFamily,
)
from prometheus_client.utils import floatToGoString

Family = type[CounterMetricFamily | GaugeMetricFamily | UnknownMetricFamily]
Labels = TypeVar("Labels", str, tuple[()], tuple[str, str], tuple[str, str, str])


def family(
    kind: Family, name: str, text: str, value: float | Mapping[Labels, float], *, by: str | tuple[str, ...] = ()
) -> Metric:
    """Build a Prometheus metric family from a single value, or from a mapping of label values to sample values.

    ``by`` gives the label names for the mapping's keys.
    """
    if not isinstance(value, Mapping):
        return kind(name, text, value=value)
    metric = kind(name, text, labels=[by] if isinstance(by, str) else by)
    for labels, each in value.items():
        metric.add_metric([labels] if isinstance(labels, str) else labels, each)
    return metric


counter: Final = partial(family, CounterMetricFamily)
gauge: Final = partial(family, GaugeMetricFamily)
unknown: Final = partial(family, UnknownMetricFamily)


def histogram(
    name: str, text: str, times: Iterable[tuple[tuple[str, ...], DurationHistogram]], *, by: tuple[str, ...]
) -> Metric:
    """Build a histogram family of durations in seconds, with the buckets in :data:`BOUNDS_S`."""
    metric = HistogramMetricFamily(name, text, labels=by)
    bounds = [*map(floatToGoString, BOUNDS_S), "+Inf"]
    for labels, each in times:
        metric.add_metric(labels, list(zip(bounds, accumulate(each.counts), strict=True)), each.sum_s)
    return metric


BOUNDS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0)
"""Upper bounds of the duration histogram's buckets, in seconds."""


class DurationHistogram:
    """A histogram of durations, such as pull latencies."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        """The non-cumulative count for each bucket of :data:`BOUNDS_S`, followed by the overflow count."""
        self.sum_s = 0.0

    def add(self, seconds: float) -> None:
        """Record one duration."""
        self.counts[bisect.bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds
