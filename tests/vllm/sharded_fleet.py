"""Engines with ``P2PKVConnector`` whose workers are spread over several real agents.

Importing this module silences the warnings of vLLM's import. Without vLLM, it skips the importing test file.
"""

import itertools
import json
import warnings
from collections import Counter

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from tests.vllm.engine import PATIENCE_MS, make_model
    from tests.vllm.paged_engine import connector
    from tests.vllm.sharded_engine import ShardedEngine

from p2pkv.launch.metrics import parse, total
from tests.cluster.agents import eventually
from tests.vllm.prompts import prompt_of

HYBRID = ("state", "full")
_models = itertools.count()


class Fleet:
    """Starts engines of a model that no other test uses."""

    def __init__(self, agents, folder):
        self.agents, self.engines, self.name, self.model = agents, [], f"large {next(_models)}", make_model(folder)

    def start(self, nodes, options=None, **arguments):
        """Start an engine that has one worker on each entry of ``nodes``."""
        sockets = [self.agents[node].socket for node in nodes]
        defaults = {"save": False, "lookup_wait_ms": PATIENCE_MS}  # so that no lookup defers a request
        transfer = connector(sockets[0], model=self.name, **(defaults | (options or {})))
        self.engines.append(ShardedEngine(self.model, transfer, sockets, **arguments))
        return self.engines[-1]

    def pair(self, hosts, options=None, **arguments):
        """Start an engine on nodes 0 and 1, and another on nodes 2 and 3."""
        return [self.start([first + host for host in hosts], options, **arguments) for first in (0, 2)]

    def wait_seen(self, prompt, tokens):
        def seen(agent):
            _, body = agent.http("/query", body=json.dumps({"model": self.name, "token_ids": prompt}).encode())
            return max(
                (hit["longest_matched"] for each in json.loads(body).values() for hit in each.values()), default=0
            )

        eventually(lambda: all(seen(agent) == tokens for agent in self.agents))

    def computed_by(self, engine, tokens=165):
        prompt = prompt_of(tokens)
        assert engine.computes(prompt) == tokens
        self.wait_seen(prompt, 160)
        return prompt

    def total(self, metric):
        return sum(agent.metric(metric) for agent in self.agents)


class CountingFleet(Fleet):
    """A fleet that also tracks how its agents count prompt tokens: by cause, by source, and as savings."""

    def __init__(self, agents, folder):
        super().__init__(agents, folder)
        self._before = self._counts()
        self._saved_before = self._saved()
        self._sources_before = self._sources()

    def _saved(self):
        names = ("saved_prompt_tokens", "saved_prompt_untimed_tokens", "saved_prompt_seconds", "unconfirmed_tokens")
        pages = [parse(agent.http("/metrics")[1].decode()) for agent in self.agents]
        return [sum(total(page, f"p2pkv_{name}_total") for page in pages) for name in names]

    def saved(self):
        """Return this test's saved tokens, the untimed ones among them, and the seconds of the others."""
        *saved, unconfirmed = (now - then for now, then in zip(self._saved(), self._saved_before, strict=True))
        assert not unconfirmed
        return saved

    def _sources(self):
        sources = Counter()
        for agent in self.agents:
            totals = json.loads(agent.http("/v1/misses")[1])
            sources.update(totals["sources"], unreported=totals["unreported_tokens"])
        return sources

    def sources(self):
        """Return this test's prompt tokens by source."""
        return self._sources() - self._sources_before

    def _counts(self):
        counts = Counter()
        for agent in self.agents:
            totals = json.loads(agent.http("/v1/misses")[1])
            counts.update(totals["computed"], cached=totals["prompt_tokens"] - sum(totals["computed"].values()))
        return counts

    def take(self, tokens):
        """Wait until the agents have counted ``tokens`` more prompt tokens, and return them by cause."""
        eventually(lambda: (self._counts() - self._before).total() >= tokens, 60)
        before, self._before = self._before, self._counts()
        return self._before - before

    def expect(self, **tokens):
        assert self.take(sum(tokens.values())) == Counter(tokens)

    def computed_by(self, engine):
        prompt = super().computed_by(engine)
        self.expect(new=160, uncacheable=5)
        return prompt

    def saved_without(self, blocks, hosts=(0,)):
        """Return a prompt that is only in the arenas, where its last shard lacks some blocks."""
        engine = self.start(hosts, {"save": True})
        request = engine.add(prompt := self.computed_by(engine))
        engine.computes()
        self.expect(cached=160, uncacheable=5)
        layouts, keys = pool_of(engine).layouts, request.block_hashes
        caches = [self.agents[host].open(layout) for host, layout in zip(hosts, layouts, strict=True)]
        eventually(lambda: all(cache.match(keys, attributed=False).local == 10 for cache in caches))
        self.engines.pop().close()
        caches[-1].delete([keys[at] for at in blocks], deadline_ms=PATIENCE_MS)
        views = [agent.open(layouts[-1]) for agent in self.agents]
        eventually(lambda: all(it.match(keys, attributed=False).present.count(None) == len(blocks) for it in views))
        self.wait_seen(prompt, 16 * blocks[0])
        return prompt


def pool_of(engine):
    return engine.scheduler.connector._scheduler.pool
