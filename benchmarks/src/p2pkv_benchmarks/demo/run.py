"""Runs the demo. Replica A computes a set of prompts, replica B recomputes them as a baseline, and then B and any
further replicas serve them with KV blocks fetched through p2pkv.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from p2pkv.bench.fleet.names import Connector
from p2pkv.client import AgentClient
from p2pkv.errors import ConfigError
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.progress import Progress, working
from p2pkv.launch.queries import query_agent, wait_visible
from p2pkv_benchmarks.demo.report import DemoReport, PromptRun, check_targets
from p2pkv_benchmarks.replicas.cluster import Cluster, Replica, block_tokens_of, warm
from p2pkv_benchmarks.replicas.completions import ANSWER_TOKENS, SUFFIX_TOKENS, complete, prompt_of
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS, find_vllm_python
from p2pkv_benchmarks.replicas.model import MODEL_TOKENS_MAX, context_tokens, make_model

PROMPT_TOKENS_MAX: Final = MODEL_TOKENS_MAX - SUFFIX_TOKENS - ANSWER_TOKENS
WARM_BYTES: Final = 1 << 30
BASELINE_SALT: Final = "baseline"
"""The cache salt of the baseline. It separates those requests from all others, in every cache."""


def run_demo(
    *,
    replicas: int,
    prompts: int,
    prompt_tokens: int,
    transport: str,
    model_dir: Path,
    progress: Progress,
    connector: Connector = Connector.PAGES,
    scale_out: bool = False,
    keep: Callable[[Cluster, DemoReport], None] | None = None,
) -> DemoReport:
    """Start a local cluster, measure TTFT with fetched and with recomputed KV blocks, and stop the cluster.

    Args:
        replicas: number of vLLM engines, each with its own agent. The first engine computes the prompts, and the other
            engines fetch the KV blocks.
        prompts, prompt_tokens: number of prompts, and length in tokens of each prompt's shared prefix.
        scale_out: whether to add one more node at the end. The new node's agent prefetches KV blocks from its peers
            while its engine is starting.
        keep: optional callback that receives the running cluster and the report after the measurements. The cluster is
            stopped when the callback returns.

    Raises:
        ConfigError: vLLM is not installed, or an argument is out of range.
        ProcessFailed: a process failed to start or exited. The error includes the last lines of the process's log.
    """
    if replicas < 2 or prompts < 1 or not CHUNK_TOKENS <= prompt_tokens <= PROMPT_TOKENS_MAX:
        raise ConfigError(
            f"the demo needs at least 2 replicas, 1 prompt, and {CHUNK_TOKENS} to {PROMPT_TOKENS_MAX} prompt tokens",
            replicas=replicas, prompts=prompts, prompt_tokens=prompt_tokens,
        )  # fmt: skip
    if transport not in ("auto", "tcp", "nixl"):
        raise ConfigError("the transport must be auto, tcp or nixl", transport=transport)
    python = find_vllm_python()
    model = make_model(python, model_dir, progress)
    longest = context_tokens(model) - SUFFIX_TOKENS - ANSWER_TOKENS
    if prompt_tokens > longest:
        raise ConfigError(f"this model supports prefixes of up to {longest} tokens", prompt_tokens=prompt_tokens)
    texts = [prompt_of(1_000 + i, prompt_tokens + SUFFIX_TOKENS) for i in range(prompts)]
    full_tokens = prompt_tokens // CHUNK_TOKENS * CHUNK_TOKENS
    runs = []
    with Cluster(python=python, model=model, transport=transport, progress=progress, connector=connector) as cluster:
        progress(f"starting {replicas} agents")
        cluster.start_agents(replicas)
        agents = cluster.agents
        progress(f"starting {replicas} vLLM replicas (about a minute on two cores)")
        engines = [cluster.start_replica(agent, name=f"replica {name_of(i)}") for i, agent in enumerate(agents)]
        cluster.wait_for(*engines)
        warm(*engines, progress=progress)
        for number, text in enumerate(texts):
            with working(progress, f"prompt {number}: cold on A"):
                runs.append(measure_run(number, "cold", "A", engines[0], agents[0], text))
            with working(progress, f"prompt {number}: recomputed on B, with a cache salt"):
                runs.append(measure_run(number, "recomputed", "B", engines[1], agents[1], text, salt=BASELINE_SALT))
            for i in range(1, replicas):
                wait_visible(agents[i].http, model.resolve().name, text, full_tokens)
                with working(progress, f"prompt {number}: pulled to {name_of(i)}"):
                    runs.append(measure_run(number, "pulled", name_of(i), engines[i], agents[i], text))
        if scale_out:
            runs += join(cluster, texts, progress)
        if cluster.on_gpu:
            progress("TTFT is reported but has no target: a GPU recomputes a small model faster than any pull")
        outcome = make_report(
            runs,
            prompt_tokens,
            asked=transport,
            used=transport_used(agents[1]),
            block_tokens=block_tokens_of(agents[0]),
            judge_ttft=not cluster.on_gpu,
        )
        if not outcome.ok:  # the logs are deleted with the cluster
            for name, tail in cluster.logs():
                progress(f"log tail of {name}:\n{tail}")
        if keep is not None:
            keep(cluster, outcome)
    return outcome


def join(cluster: Cluster, texts: Sequence[list[int]], progress: Progress) -> list[PromptRun]:
    """Add an agent and a vLLM replica to the demo cluster, and measure each prompt on the new replica. While the
    replica starts, the new agent prefetches its peers' recently used KV blocks.
    """
    name = name_of(len(cluster.agents))
    progress(f"scaling out: starting agent and replica {name}")
    cluster.start_agents(1)
    agent = cluster.agents[-1]
    engine = cluster.start_replica(agent, name=f"replica {name}")
    with AgentClient(agent.socket, name="demo") as client:
        client.warm(WARM_BYTES)
        with working(progress, f"agent {name} is warming up from its peers"):
            while (state := client.warm()).running:
                time.sleep(0.05)
    progress(f"agent {name} has pulled {state.blocks_pulled} blocks in {state.took_ms} ms ({state.why})")
    cluster.wait_for(engine)
    warm(engine, progress=progress)
    runs = []
    for number, text in enumerate(texts):
        with working(progress, f"prompt {number}: on {name}, warmed up before its first request"):
            runs.append(measure_run(number, "warmed", name, engine, agent, text))
    return runs


def make_report(
    runs: Sequence[PromptRun],
    prompt_tokens: int,
    *,
    asked: str,
    used: str,
    block_tokens: int = CHUNK_TOKENS,
    judge_ttft: bool = True,
) -> DemoReport:
    """Build the demo's report by checking the measured runs against the pass/fail thresholds. ``prompt_tokens`` is the
    length in tokens of each prompt's shared prefix.
    """
    full_blocks = prompt_tokens // block_tokens
    return DemoReport(
        prompt_tokens=prompt_tokens + SUFFIX_TOKENS,
        full_blocks=full_blocks,
        block_tokens=block_tokens,
        transport=used,
        runs=sorted(runs, key=lambda run: run.prompt),
        promises=check_targets(
            runs, full_blocks=full_blocks, block_tokens=block_tokens, asked=asked, used=used, judge_ttft=judge_ttft
        ),
    )


def name_of(replica: int) -> str:
    """Return a replica's letter: A for 0, B for 1, and so on."""
    return chr(ord("A") + replica)


def transport_used(agent: LocalAgent) -> str:
    """Return the transport that an agent uses for its first live peer, or "none" if it has no live peer."""
    peers = query_agent(agent.http, "/v1/nodes")["peers"]
    return next((str(peer["transport"]) for peer in peers if peer["state"] == "alive"), "none")


def measure_run(
    number: int,
    how: str,
    name: str,
    engine: Replica,
    agent: LocalAgent | None,
    prompt: list[int],
    *,
    salt: str | None = None,
) -> PromptRun:
    """Run one completion, and record its TTFT and the change in the agent's and the engine's metrics.

    Args:
        salt: a cache salt. A new salt makes the prompt miss every cache, so the engine recomputes it. The
            result is not saved, so it neither takes room in the arena nor slows this baseline down.
    """
    agent_before = scrape(agent.http) if agent else {}
    engine_before = scrape(engine.url) if agent else {}
    answer = complete(engine.url, prompt, max_tokens=ANSWER_TOKENS, salt=salt, share=salt is None)
    agent_after = scrape(agent.http) if agent else {}
    engine_after = scrape(engine.url) if agent else {}

    def grew(metric: str, **labels: str) -> int:
        return round(total(agent_after, metric, **labels) - total(agent_before, metric, **labels))

    block_tokens = block_tokens_of(agent) if agent else 0
    load, pull = "vllm:p2pkv_load_seconds_sum", "p2pkv_pull_seconds_sum"
    pull_s = total(engine_after, load) - total(engine_before, load)  # only the tier times its loads
    return PromptRun(
        prompt=number,
        how=how,
        replica=name,
        ttft_s=answer.ttft_s,
        cached_tokens=answer.cached_tokens,
        from_local_tokens=grew("p2pkv_get_blocks_total", source="local") * block_tokens,
        from_peer_tokens=grew("p2pkv_get_blocks_total", source="peer") * block_tokens,
        bytes_moved=grew("p2pkv_get_bytes_total", source="peer"),
        pull_s=pull_s or total(agent_after, pull) - total(agent_before, pull),
        tokens=answer.tokens,
        via="+".join(name for name in ("direct", "nixl", "tcp") if grew("p2pkv_peer_blocks_total", transport=name)),
    )


def wait_for_interrupt(cluster: Cluster, say: Progress) -> None:
    """Print the cluster's addresses, and wait for Ctrl-C."""
    for i, agent in enumerate(cluster.agents):
        say(f"agent {i}:   {agent.http}/v1/nodes  {agent.http}/metrics  socket {agent.socket}")
    for replica in cluster.replicas:
        say(f"{replica.child.name}: {replica.url}/v1/models  {replica.url}/metrics")
    say(f"logs: {cluster.directory}. Ctrl-C stops the cluster.")
    with contextlib.suppress(KeyboardInterrupt):
        while True:
            time.sleep(3600)
