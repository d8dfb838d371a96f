"""Tests that clients of two routers get every response while the routers restart under load."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import random
import signal
import threading
from collections import Counter
from collections.abc import Iterator, Sequence

import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.ports import free_ports
from tests.cluster.agents import eventually
from tests.router.engines import Engine
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess, ask

CLIENTS = 4
TOKENS = 10
"""The number of tokens in a streamed response, which take 0.2 s."""


class Client(threading.Thread):
    """A client that sends requests continuously, and switches to the other router if a connection is refused."""

    def __init__(self, ports: Sequence[int], number: int) -> None:
        super().__init__()
        self.ports = ports
        self.number = number
        self.over = threading.Event()
        self.outcomes: Counter[str] = Counter()

    def run(self) -> None:
        for turn in itertools.count():
            if self.over.is_set():
                return
            kind = "stream" if (turn + self.number) % 2 else "whole"
            try:
                self.outcomes[f"{kind} {self.ask(kind == 'stream')}"] += 1
            except (OSError, http.client.HTTPException) as error:
                self.outcomes[f"{kind} {type(error).__name__}"] += 1

    def ask(self, stream: bool) -> str:
        for port in random.sample(self.ports, len(self.ports)):
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
            try:
                connection.connect()
            except ConnectionRefusedError:
                continue
            try:
                body = {"model": "m", "prompt": "x", "stream": stream, "max_tokens": TOKENS}
                connection.request("POST", "/v1/completions", json.dumps(body), {"content-type": "application/json"})
                answer = connection.getresponse()
                data = answer.read()
            finally:
                connection.close()
            whole = data.count(b"data: ") == TOKENS + 1 if stream else b'"got"' in data
            return "good" if answer.status == 200 and whole else f"{answer.status} {data[:80]!r}"
        return "all refused"


@pytest.fixture
def load() -> Iterator[tuple[list[RouterProcess], list[Client]]]:
    with Engine("a") as a, Engine("b") as b:
        engines = [a.address, b.address]
        with (
            RouterProcess(engines, "router.leave_s=0") as one,
            RouterProcess(engines, "router.leave_s=0") as two,
            running_clients([one.port, two.port]) as clients,
        ):
            yield [one, two], clients


@contextlib.contextmanager
def running_clients(ports: Sequence[int]) -> Iterator[list[Client]]:
    clients = [Client(ports, number) for number in range(CLIENTS)]
    for client in clients:
        client.start()
    try:
        yield clients
    finally:
        for client in clients:
            client.over.set()
        for client in clients:
            client.join()


def outcomes(clients: list[Client]) -> Counter[str]:
    return sum((client.outcomes for client in clients), Counter[str]())


def more(clients: list[Client]) -> None:
    """Wait until each client has received a few more responses."""
    before = [client.outcomes.total() for client in clients]
    eventually(lambda: all(c.outcomes.total() >= n + 4 for c, n in zip(clients, before, strict=True)), 60.0)


def test_a_rolling_update_fails_no_request(load: tuple[list[RouterProcess], list[Client]]) -> None:
    routers, clients = load
    for router in routers:
        more(clients)
        assert router.end(signal.SIGTERM) == 0
        more(clients)
        router.start()
        eventually(lambda router=router: router.ready, 60.0)  # type: ignore[misc]
    more(clients)
    assert set(outcomes(clients)) == {"stream good", "whole good"}


@pytest.mark.timeout(300)  # four routers start while clients keep the CPUs busy
@pytest.mark.long
def test_a_rolling_update_behind_envoy_fails_no_request() -> None:
    with Engine("a") as a, Engine("b") as b, contextlib.ExitStack() as running:
        engines = [a.address, b.address]
        pickers = free_ports(2)
        routers = [RouterProcess(engines, "router.leave_s=2", f"router.ext_proc=127.0.0.1:{port}") for port in pickers]
        for router in routers:
            running.enter_context(router)
        envoy = running.enter_context(EnvoyProcess(pickers, engines, "FULL_DUPLEX_STREAMED"))
        with running_clients([int(envoy.url.rpartition(":")[2])]) as clients:
            for router in routers:
                more(clients)
                assert router.end(signal.SIGTERM) == 0
                more(clients)
                router.start()
                eventually(lambda router=router: router.ready, 60.0)  # type: ignore[misc]
            more(clients)
        assert set(outcomes(clients)) == {"stream good", "whole good"}


def test_killed_router_breaks_only_its_requests_in_flight(load: tuple[list[RouterProcess], list[Client]]) -> None:
    routers, clients = load
    more(clients)
    routers[0].end(signal.SIGKILL)
    more(clients)

    def failures() -> dict[str, int]:
        return {kind: count for kind, count in outcomes(clients).items() if not kind.endswith("good")}

    broken = failures()  # requests that were in flight, or connected while the kernel closed its sockets
    more(clients)
    assert failures() == broken
    assert all(kind.split()[1] in ("IncompleteRead", "ConnectionResetError", "RemoteDisconnected") for kind in broken)


def test_behind_an_envoy_that_fails_open_a_killed_router_fails_no_request() -> None:
    with Engine("a") as a, Engine("b") as b, contextlib.ExitStack() as running:
        engines, pickers = [a.address, b.address], free_ports(2)
        one, two = (running.enter_context(RouterProcess(engines, f"router.ext_proc=127.0.0.1:{p}")) for p in pickers)
        envoy = running.enter_context(EnvoyProcess(pickers, engines, "BUFFERED", fail_open=True))

        def picks(router: RouterProcess) -> float:
            return total(scrape(router.url), "p2pkv_router_picks_total")

        with running_clients([int(envoy.url.rpartition(":")[2])]) as clients:
            eventually(lambda: picks(one) and picks(two), 60.0)
            one.end(signal.SIGKILL)
            one.start()
            eventually(lambda: picks(one), 60.0)
        assert set(outcomes(clients)) == {"stream good", "whole good"}


def test_router_reports_leaving_and_still_serves_requests() -> None:
    with Engine("a") as a, RouterProcess([a.address], "router.leave_s=2") as router:
        assert router.process is not None
        router.process.send_signal(signal.SIGTERM)
        eventually(lambda: ask(f"{router.url}/readyz")[:2] == (503, b"leaving"))
        status, _, headers = ask(f"{router.url}/v1/completions", {"model": "m", "prompt": "x"})
        assert status == 200 and headers["connection"] == "close"
        assert router.process.wait(30) == 0
