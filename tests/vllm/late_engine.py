"""Prompts and engine parts for the tests of late saves."""

import contextlib
import dataclasses
import itertools
import random
from types import SimpleNamespace

from vllm.v1.engine.core import EngineCoreProc, EngineShutdownState

from p2pkv.connectors.pages import expiry
from p2pkv.connectors.vllm.paged import late_saves
from tests.cluster import switched_agent
from tests.cluster.agents import FOREVER_MS, eventually
from tests.vllm.engine import BLOCK_TOKENS, PATIENCE_MS, make_kv_cache, make_model
from tests.vllm.paged_engine import PagedEngine, connector
from tests.vllm.sharded_engine import ShardedEngine

TAIL_TOKENS = 5
PROMPT_BLOCKS = 10
NO_LOOKUP = {"extra_args": {"kv_transfer_params": {"max_load_tokens": 0}}}
_seeds = itertools.count()
_models = itertools.count()


def new_prompt(blocks=PROMPT_BLOCKS):
    return random.Random(next(_seeds)).choices(range(2, 128), k=blocks * BLOCK_TOKENS + TAIL_TOKENS)


def side_of(engine):
    return engine.scheduler.connector._scheduler


def fill(engine, count):
    """Compute new prompts one after another, and return them."""
    prompts = [new_prompt() for _ in range(count)]
    for prompt in prompts:
        engine.computes(prompt)
    return prompts


class EngineLoop:
    """Has the methods with which the loop of vLLM's engine core handles a stop signal."""

    shutdown_state = EngineShutdownState.RUNNING
    vllm_config = SimpleNamespace(shutdown_timeout=25)
    engines_running = False
    batch_queue = None
    _handle_shutdown = EngineCoreProc._handle_shutdown
    has_work = EngineCoreProc.has_work
    is_running = EngineCoreProc.is_running


class StoppableEngine(EngineLoop, PagedEngine):
    pass


class Node:
    """Starts engines of a model that no other test uses."""

    def __init__(self, agent, folder):
        self.agent = agent
        self.engines = []
        self._model = make_model(folder)
        self._name = f"model {next(_models)}"

    def start(self, options=None, **arguments):
        defaults = {"model": self._name, "lookup_wait_ms": PATIENCE_MS, "load_deadline_ms": FOREVER_MS}
        transfer = connector(self.agent.socket, direct=False, **(defaults | (options or {})))
        sizes = {"blocks": 42, "max_num_batched_tokens": 32, "max_num_seqs": 8}
        if "kinds" in arguments:
            self.engines.append(ShardedEngine(self._model, transfer, [self.agent.socket], **(sizes | arguments)))
        else:
            self.engines.append(StoppableEngine(self._model, transfer, **(sizes | arguments)))
        return self.engines[-1]

    def start_late(self, options=None, **arguments):
        """Start an engine, and wait until the agent relies on its reports."""
        switched_agent.set_short(self.agent.socket, True)
        engine = self.start(options, **arguments)
        pool = side_of(engine).pool
        eventually(lambda: pool.poll_saves() and pool.is_memory_short)
        engine.step()
        eventually(lambda: not pool._expiry.has_unsent)
        return engine


def _make_default_kv_cache(*arguments, **named):
    """Return a cache that retains windows only at checkpoints, as vLLM's planner does by default."""
    return dataclasses.replace(make_kv_cache(*arguments, **named), prefix_cache_retention_interval=0)


@contextlib.contextmanager
def hybrid_node(agents, folder, monkeypatch):
    """Yield a node on the first agent, for engines with vLLM's default retention. Memory starts out ample."""
    monkeypatch.setattr("tests.vllm.paged_engine.make_kv_cache", _make_default_kv_cache)
    for module in (expiry, late_saves):  # so that a busy machine loses no save
        monkeypatch.setattr(module, "SAVE_S_MAX", FOREVER_MS / 1000)
    for agent in agents:
        switched_agent.set_short(agent.socket, False)
    node = Node(agents[0], folder)
    yield node
    for engine in node.engines:
        engine.close()
