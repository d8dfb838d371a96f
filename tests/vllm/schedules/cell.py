"""The agents and files that all scenarios of a process share."""

from __future__ import annotations

import gc
import itertools
import json
import os
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, Self

from p2pkv.client.cache import Cache
from p2pkv.launch.agent import agent_arguments
from p2pkv.types import Layout
from tests.cluster import switched_agent
from tests.cluster.agents import Cluster, make_layout
from tests.vllm.adapter_engine import ARCHITECTURE
from tests.vllm.engine import make_model

AGENTS: Final = 3
_CAPACITY: Final = "32MiB"
_SETTINGS: Final = {"peer.flush_ms": 1, "peer.hold_ms": 0, "store.prefault": 0}
_MARKER_BYTES: Final = 4096
_TOKEN: Final = "the-operator-of-the-random-tester"


class Hang(AssertionError):
    """An engine or an agent does not reach the expected state."""


class Cell:
    """Connected agents and a model folder. A context manager. Each scenario uses a tenant of its own."""

    patience_s = 60.0
    """The time without progress that counts as a hang. It is longer than the connectors' timeouts."""

    def __enter__(self) -> Self:
        self._cluster, self._tenants = Cluster(), itertools.count()
        self._closing = ThreadPoolExecutor(16, thread_name_prefix="close")
        self._closed: list[Future[None]] = []
        self.directory = self._cluster.directory
        (tokens := self.directory / "tokens").write_text(f"operator tester {_TOKEN}\n")
        self._settings = _SETTINGS | {"http.tokens": tokens}
        try:
            self.model = make_model(self.directory, architectures=[ARCHITECTURE])
            self.agents = self._cluster.start(
                AGENTS, capacity=_CAPACITY, settings=self._settings, program=switched_agent.PROGRAM
            )
            self._connect()
        except BaseException:
            self._cluster.__exit__()
            raise
        gc.freeze()  # as vLLM does; otherwise each full collection scans its modules
        return self

    def __exit__(self, *_: object) -> None:
        gc.unfreeze()
        with self._cluster:
            self._closing.shutdown()
        for each in self._closed:
            each.result()

    def new_tenant(self) -> str:
        """Return a tenant that no scenario has used."""
        return f"scenario-{next(self._tenants)}"

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Poll a condition. Unlike ``eventually``, poll fast enough for the many short waits of a scenario."""
        started = time.monotonic()
        while not condition():
            if (waited_s := time.monotonic() - started) > self.patience_s:
                raise Hang(f"timed out waiting until {what}")
            time.sleep(min(waited_s / 20, 0.001))  # the connectors count idle steps, which vLLM paces alike

    def close_later(self, close: Callable[[], None]) -> None:
        """Close a replica in the background, because its threads take longer to exit than a scenario to run."""
        self._closed = [each for each in self._closed if not each.done() or each.exception()]
        self._closed.append(self._closing.submit(close))

    def set_short(self, node: int, is_short: bool) -> None:
        """Make an agent's memory short or ample."""
        switched_agent.set_short(self.agents[node].socket, is_short)

    def restart(self, node: int, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Kill an agent, call ``meanwhile``, and start another agent on the same socket."""
        agent = self.agents[node]
        agent.end()
        try:
            meanwhile()
        finally:  # later scenarios need the agent
            seeds = [each.address for each in self.agents if each is not agent]
            agent.arguments = agent_arguments(capacity=_CAPACITY, transport="tcp", seeds=seeds, settings=self._settings)
            agent.launch()
            agent.ready()
            self._connect()

    def evict(self, node: int, tenant: str) -> None:
        """Evict a tenant from the cell, through one agent. An agent that is down does not confirm that."""
        self._wait_ready(node)
        body = json.dumps({"tenant_id": tenant, "cell": True}).encode()
        status, response = self.agents[node].http("/v1/evict", body=body, token=_TOKEN, timeout_s=self.patience_s)
        assert status == 200 or b"unconfirmed" in response or b"did not confirm" in response, response

    def evict_prompt(self, node: int, layout: Layout, tokens: Sequence[int]) -> bool:
        """Evict a prompt from the cell, and return whether an engine had any of its blocks."""
        self._wait_ready(node)
        prompt = {"model": layout.model, "tenant_id": layout.tenant, "token_ids": list(tokens)}
        body = json.dumps(prompt | {"cell": True, "background": True}).encode()
        agent = self.agents[node]
        job = json.loads(agent.http("/v1/evict", body=body, token=_TOKEN, timeout_s=self.patience_s)[1])["job"]
        _, result = agent.http(f"/v1/evict?job={job}", token=_TOKEN, timeout_s=self.patience_s)
        return bool(json.loads(result)["in_engines"])

    def spread(self, source: int, nodes: Collection[int]) -> None:
        """Wait until other agents have learned of a new block of ``source``, and so of its earlier ones."""
        if others := [self._markers[node] for node in nodes if node != source]:
            keys = [os.urandom(32)]
            self._markers[source].put(keys, [bytes(_MARKER_BYTES)], deadline_ms=20_000)
            self.wait_until(lambda: all(it.match(keys, deadline_ms=20_000).anywhere for it in others), "blocks spread")

    def _wait_ready(self, node: int) -> None:
        self.wait_until(lambda: self.agents[node].http("/readyz")[0] == 200, "the agent has joined the cell")

    def _connect(self) -> None:
        self._cluster.connected()
        self._markers: list[Cache] = [agent.open(make_layout(_MARKER_BYTES)) for agent in self.agents]
