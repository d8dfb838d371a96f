"""Reads the Prometheus metrics of agents, routers and engines."""

from __future__ import annotations

import json
import urllib.request

from prometheus_client.parser import text_string_to_metric_families


def parse(text: str, prefix: str = "") -> dict[str, float]:
    """Return the samples that start with ``prefix``, keyed as in the text format: ``name{label="value"}``."""
    # With the TYPE comments, the parser would rename counters that do not end in "_total".
    lines = [line for line in text.split("\n") if line.startswith(prefix) and not line.startswith("#")]
    samples = {}
    for family in text_string_to_metric_families("\n".join(lines)):
        for sample in family.samples:
            labels = ",".join(_label(*pair) for pair in sample.labels.items())
            samples[f"{sample.name}{{{labels}}}" if labels else sample.name] = float(sample.value)
    return samples


def scrape(url: str, prefix: str = "") -> dict[str, float]:
    """Fetch and :func:`parse` the metrics of the server at ``url``. A ``prefix`` saves CPU time when polling."""
    with urllib.request.urlopen(f"{url}/metrics", timeout=10.0) as response:
        return parse(response.read().decode(), prefix)


def total(samples: dict[str, float], name: str, **labels: str) -> float:
    """Sum the samples of a metric that have the given labels."""
    wanted = [_label(*pair) for pair in labels.items()]
    return sum(
        value
        for sample, value in samples.items()
        if sample.split("{")[0] == name and all("{" + label in sample or "," + label in sample for label in wanted)
    )


def _label(name: str, value: str) -> str:
    return f"{name}={json.dumps(str(value), ensure_ascii=False)}"
