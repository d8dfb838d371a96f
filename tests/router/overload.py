"""A router in front of overloaded engines."""

import http.client
import json

from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.router.engines import Engine
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess

SHORT = {"model": "m", "prompt": "x"}


class Overloaded:
    """A router whose engine is full, because it reports a long queue and does not answer a first request."""

    def __init__(self, exits, *settings, mode=None, others=()):
        self._exits, self.engine = exits, exits.enter_context(Engine("a"))
        self.engine.waiting, self.engine.holds = 50, True
        addresses = [each.address for each in (self.engine, *others)]
        self.router = exits.enter_context(RouterProcess(addresses, "router.ext_proc=127.0.0.1:0", *settings))
        front = exits.enter_context(EnvoyProcess([self.router.ext_proc], addresses, mode)) if mode else self.router
        self.url = front.url
        self.running = self.send(url=self.router.url)
        eventually(lambda: self.engine.asked)

    def send(self, body=SHORT, headers=(), url=None):
        connection = http.client.HTTPConnection((url or self.url).removeprefix("http://"), timeout=60)
        self._exits.callback(connection.close)
        connection.request("POST", "/v1/completions", json.dumps(body), dict(headers))
        return connection

    def metric(self, name, **labels):
        return total(scrape(self.router.url), f"p2pkv_router_{name}", **labels)

    def hold(self, body=SHORT, headers=()):
        before, connection = self.metric("queue_requests"), self.send(body, headers)
        eventually(lambda: self.metric("queue_requests") == before + 1)
        return connection

    def relieve(self):
        self.engine.holds, self.engine.waiting = False, 0
