"""Helpers for the two agents and two vLLM replicas that the end-to-end tests share."""

from __future__ import annotations

import contextlib
import importlib.util
import itertools
import json
import os
import sys
import threading
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from p2pkv.client import AgentClient
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.procfs import running, shared_memory
from p2pkv.launch.queries import query_agent, wait_visible
from p2pkv.types import Layout
from p2pkv_benchmarks.replicas.cluster import Cluster, Replica
from p2pkv_benchmarks.replicas.completions import SUFFIX_TOKENS, Completion, complete, prompt_of
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from tests.cluster.agents import eventually

if TYPE_CHECKING:
    from _pytest.capture import CaptureManager

SHM = Path("/dev/shm")
SHORT_TOKENS = 4 * CHUNK_TOKENS
"""Prefix length for tests where length does not matter. Prefill takes one or two seconds on one core."""


def has_nixl() -> bool:
    """Whether a NIXL build is installed beside the agent."""
    return any(importlib.util.find_spec(name) is not None for name in ("nixl_cu12", "nixl_cu13", "nixl"))


class _Voice:
    """State that lets :func:`say` bypass pytest's capture, which would show output only after a failure."""

    def __init__(self) -> None:
        self.capture: CaptureManager | None = None  # set by pytest_configure in conftest.py
        self.lock = threading.Lock()  # progress is also printed from background threads


voice = _Voice()


def say(text: str) -> None:
    """Print a progress message or a measurement immediately."""
    with voice.lock, voice.capture.global_and_fixture_disabled() if voice.capture else contextlib.nullcontext():
        print(text, file=sys.stderr, flush=True)


class Pinning(NamedTuple):
    """CPU lists in ``taskset`` format, for the engine that computes prompts and for all other processes."""

    source: str = ""
    others: str = ""


def pinning() -> Pinning:
    """Give the source engine the first core, and other processes the rest. With one core, pin nothing."""
    first, *others = sorted(os.sched_getaffinity(0))
    return Pinning(str(first), ",".join(map(str, others))) if others else Pinning()


@dataclass
class Pair:
    """Agents and replicas A and B, pinned as :func:`pinning` says, one thread each."""

    cluster: Cluster
    transport: str
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(50_000))

    @property
    def a(self) -> Replica:
        return self.cluster.replicas[0]

    @property
    def b(self) -> Replica:
        return self.cluster.replicas[1]

    @property
    def agent_a(self) -> LocalAgent:
        return self.cluster.agents[0]

    @property
    def agent_b(self) -> LocalAgent:
        return self.cluster.agents[1]

    @property
    def model(self) -> str:
        """The model name used in layouts."""
        return self.cluster.model.resolve().name

    def prompt(self, tokens: int = SHORT_TOKENS) -> list[int]:
        """Return a new prompt: a prefix of ``tokens`` tokens followed by a short question."""
        return prompt_of(next(self.numbers), tokens + SUFFIX_TOKENS)

    def compute_on_a(self, prompt: list[int]) -> list[int]:
        """Run a prompt on replica A, wait until agent B has indexed its blocks, and return the output tokens."""
        tokens = complete(self.a.url, prompt).tokens
        self.wait_visible_on_b(prompt)
        return tokens

    def wait_visible_on_b(self, prompt: list[int]) -> None:
        """Wait until agent B knows a holder for the prompt's whole prefix."""
        wait_visible(self.agent_b.http, self.model, prompt, len(prompt) // CHUNK_TOKENS * CHUNK_TOKENS)

    def pull_on_b(self, prompt: list[int]) -> tuple[Completion, int]:
        """Run a prompt on replica B. Return the completion and the number of tokens fetched from peers."""
        before = agent_metric(self.agent_b, "p2pkv_get_blocks_total", source="peer")
        answer = complete(self.b.url, prompt)
        return answer, CHUNK_TOKENS * (agent_metric(self.agent_b, "p2pkv_get_blocks_total", source="peer") - before)


def shm_files() -> set[Path]:
    """Return all paths in /dev/shm."""
    return set(SHM.iterdir())


def unused_shm_files() -> set[Path]:
    """Return the files in /dev/shm that no process has mapped. Mapped files may belong to other programs."""
    return {path for path in shm_files() - shared_memory(running()) if path.exists()}


def agent_metric(agent: LocalAgent, name: str, **labels: str) -> int:
    """Return the value of an agent metric, summed over the matching labels."""
    return round(total(scrape(agent.http), name, **labels))


def engine_metric(replica: Replica, name: str, **labels: str) -> float:
    """Return the value of a vLLM metric, summed over the matching labels."""
    return total(scrape(replica.url), name, **labels)


def post(replica: Replica, path: str) -> bytes:
    """Call one of vLLM's development routes, which need ``VLLM_SERVER_DEV_MODE=1``."""
    with urllib.request.urlopen(replica.url + path, b"", timeout=60) as response:
        return response.read()


def reset_caches(replica: Replica) -> None:
    """Empty a replica's prefix cache and offloading pool. vLLM declines while a transfer is in flight."""
    eventually(lambda: json.loads(post(replica, "/reset_prefix_cache?reset_external=true"))["success"], 60)


def complete_and_count(replica: Replica, prompt: list[int], *agents: LocalAgent) -> Completion:
    """Run a prompt that the replica has not cached itself, and check that its agents count what vLLM counts."""

    def saved_tokens() -> int:
        return sum(agent_metric(agent, "p2pkv_saved_prompt_tokens_total") for agent in agents)

    before = saved_tokens()
    answer = complete(replica.url, prompt)
    eventually(lambda: saved_tokens() - before >= answer.cached_tokens, why="the agents count the hit")
    assert saved_tokens() - before == answer.cached_tokens
    return answer


def stored_blocks(agent: LocalAgent) -> dict[Layout, set[bytes]]:
    """Return the hashes of the blocks in an agent's arena."""
    listed = query_agent(agent.http, "/v1/blocks?limit=1000")["namespaces"]
    return {Layout(**each["layout"]): set(map(bytes.fromhex, each["hashes"])) for each in listed}


def delete_blocks(agent: LocalAgent, layout: Layout, hashes: set[bytes]) -> None:
    """Delete blocks in the whole cell."""
    with AgentClient(agent.socket) as client:
        assert hashes and all(client.open(layout).delete(list(hashes)))


def matched_tokens(agent: LocalAgent, model: str, prompt: list[int]) -> int:
    """Return the longest cached prefix that an agent reports to routers."""
    answer = query_agent(agent.http, "/query", {"model": model, "token_ids": prompt})
    return max((found["longest_matched"] for nodes in answer.values() for found in nodes.values()), default=0)


def tier_counters(replica: Replica) -> dict[str, float]:
    """Return a replica's nonzero p2pkv counters, which help to explain an unexpected cache miss."""
    counters = scrape(replica.url).items()
    return {name: value for name, value in counters if "p2pkv" in name and "_total" in name and value}
