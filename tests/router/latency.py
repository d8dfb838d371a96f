"""Measures what the router adds to a request's latency, at 50 requests a second: ``python -m tests.router.latency``."""

from __future__ import annotations

import http.client
import itertools
import json
import time
from statistics import median

from tests.router.engines import Engine
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess

PER_S = 50
REQUESTS = 450


def main() -> None:
    with Engine("a") as a, Engine("b") as b:
        engines = [a.address, b.address]
        with (
            RouterProcess(engines, "router.ext_proc=127.0.0.1:0") as router,
            EnvoyProcess([router.ext_proc], engines) as envoy,
        ):
            for characters in 200, 4_000:
                alone, picked, proxied = median_ms([envoy.plain, envoy.url, router.url], characters)
                print(f"{characters} characters: proxy +{proxied - alone:.1f} ms, picker +{picked - alone:.1f} ms")


def median_ms(urls: list[str], characters: int) -> list[float]:
    """The median latency at each URL, with the requests interleaved."""
    body = json.dumps({"model": "m", "prompt": "y" * characters})
    connections = {url: http.client.HTTPConnection(url.removeprefix("http://")) for url in urls}
    times: dict[str, list[float]] = {url: [] for url in urls}
    started = time.monotonic()
    for number, url in zip(range(REQUESTS), itertools.cycle(urls), strict=False):
        time.sleep(max(0.0, started + number / PER_S - time.monotonic()))  # the arrival rate
        began = time.perf_counter()
        connections[url].request("POST", "/v1/completions", body, {"content-type": "application/json"})
        response = connections[url].getresponse()
        response.read()
        assert response.status == 200
        times[url].append((time.perf_counter() - began) * 1e3)
    for connection in connections.values():
        connection.close()
    return [median(each) for each in times.values()]


if __name__ == "__main__":
    main()
