"""One system's nodes: puts prompts into a tier, sends checked requests, and counts where their KV came from."""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from p2pkv.bench.fleet import client, kv
from p2pkv.bench.fleet.names import Connector
from p2pkv.launch.child import ProcessFailed
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced.caches import CACHE_HTTP_PORT
from p2pkv_benchmarks.paced.engines import MODEL_NAME, EngineSizes
from p2pkv_benchmarks.paced.nodes import Nodes, NodeSpec
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from p2pkv_benchmarks.single.plans import OWN, STORAGE, TOKEN_BYTES, Plan, Source, System

BLOCK_TOKENS: Final = 64
OUTPUT_TOKENS: Final = 4
PREFILL_TOKENS: Final = 8_192
"""The prompt that keeps a holder busy."""
SPARE_TOKENS: Final = 131_072
"""Room in each cache for the warm-up, decode batches and busy engines."""
DISK_SLOT_BYTES: Final = 64 << 10


def new_prompt(tokens: int) -> bytes:
    """Return a prompt that no cache has. It has one more token, because an engine always computes the last."""
    return client.random_prompt(uuid.uuid4().hex, tokens + 1)


def stock_of(system: System, plan: Plan) -> list[int]:
    """Return the lengths of the prompts to store beforehand. A hit from a peer or from storage uses one up."""
    hits = sum(source in system.sources and source not in OWN for phase in plan.phases for source, _ in phase.cases)
    return [plan.lengths[0], *list(plan.lengths) * plan.rounds] * hits


def node_spec(system: System, plan: Plan, storage: Path) -> NodeSpec:
    """Return nodes that evict nothing, except from the host memory in front of ``storage``."""
    context, source = max(*plan.lengths, PREFILL_TOKENS) + CHUNK_TOKENS, system.sources[-1]
    stock = sum(stock_of(system, plan))
    computed = sum(tokens * plan.misses(tokens) for tokens in plan.lengths) + SPARE_TOKENS
    host = 2 * max(context, 32_768) if source in STORAGE else 3 * (stock + computed) // 2
    settings, options = dict[str, object](system.settings), dict[str, object](system.options)
    if source is Source.SHARED:
        settings["shared.url"] = storage
    elif source is Source.SSD and system.cache == "p2pkv":
        settings |= {"disk.path": storage, "disk.capacity": (stock + 4 * host) // BLOCK_TOKENS * DISK_SLOT_BYTES}
    elif source is Source.SSD:
        options["secondary_tiers"] = [{"type": "fs", "root_dir": str(storage)}]
    gpu = computed + stock * (source is Source.PEER_GPU)
    engine = EngineSizes(context, gpu, block_tokens=BLOCK_TOKENS, token_bytes=TOKEN_BYTES)
    return NodeSpec(system.cache, engine, host, system.connector, settings=settings, options=options)


def loaded_tokens(system: System, counted: Mapping[str, float]) -> Counter[Source]:
    """Return a request's cached tokens by source, given the increase of :meth:`Deployment.counters`."""

    def count(name: str, **labels: str) -> int:
        return round(total(dict(counted), name, **labels))

    external = count("vllm:prompt_tokens_by_source_total", source="external_kv_transfer")
    tokens = Counter[Source]()
    if system.cache == "p2pkv":
        block_tokens = BLOCK_TOKENS if system.connector is Connector.PAGES else CHUNK_TOKENS
        tokens[Source.SSD] = block_tokens * count("p2pkv_disk_read_blocks_total")
        for source, tier in (Source.PEER_GPU, "hbm"), (Source.PEER_HOST, "dram"), (Source.SHARED, "shared"):
            tokens[source] = min(external, block_tokens * count("p2pkv_peer_blocks_total", tier=tier))
    elif system.cache == "offload":
        tokens[Source.SSD] = count("vllm:prompt_tokens_cached_by_source_total", source="disk")
    else:  # Mooncake does not count by node, but its holder sends nothing else of a block's size
        tokens[Source.PEER_HOST] = min(external, count("holder_bytes") // (TOKEN_BYTES * BLOCK_TOKENS) * BLOCK_TOKENS)
    tokens[Source.HOST] = external - tokens.total()
    tokens[Source.GPU] = count("vllm:prompt_tokens_by_source_total", source="local_cache_hit")
    return +tokens


class Deployment:
    """A running system. The reader serves the measured requests. The holder is its peer, or else the same host."""

    def __init__(self, system: System, nodes: Nodes, network: netns.Network, hosts: Sequence[int]) -> None:
        self.system, self.nodes, self._network = system, nodes, network
        self.reader, self.holder = hosts[0], hosts[-1]
        self._stock: dict[int, list[bytes]] = {}

    async def ask(
        self, host: int, prompt: bytes, output_tokens: int = OUTPUT_TOKENS, *, paced: bool = True
    ) -> client.Response:
        """Send a request on a new connection.

        Raises:
            ProcessFailed: the request failed, or its output is wrong.
        """
        frontend = client.Frontend([self.nodes.url(host)], MODEL_NAME)
        body = client.request_body(frontend, prompt, output_tokens, stream=True, paced=paced)
        async with client.connect(frontend) as http:
            response = await client.complete(http, frontend.urls[0], body, output_tokens, "")
        if response.error or response.output != kv.right_output(prompt, output_tokens):
            reason = response.error or "the output is wrong, so the engine has read wrong KV"
            raise ProcessFailed(f"a request to {self.system.name} failed", reason=reason)
        return response

    def store(self, lengths: Sequence[int], spec: NodeSpec) -> None:
        """Put new prompts into the system's last source, and into no faster tier."""
        for tokens in lengths:
            self._stock.setdefault(tokens, []).append(self._store(tokens))
        if self.system.sources[-1] in STORAGE:
            filler_tokens = spec.engine.context_tokens - CHUNK_TOKENS
            for _ in range(spec.host_tokens // filler_tokens + 1):
                self._store(filler_tokens)

    def take(self, tokens: int) -> bytes:
        """Return a stored prompt that the reader has not loaded yet."""
        return self._stock[tokens].pop(0)

    def empty_pages(self, host: int) -> None:
        """Empty an engine's own KV cache. vLLM refuses that while its connector still saves pages."""
        url = self.nodes.url(host)
        self.nodes.wait_until(lambda: query_agent(url, "/reset_prefix_cache", {})["success"], "a prefix cache's reset")

    def counters(self) -> Counter[str]:
        """Return the counters of the reader's engine and agent, and the bytes that the holder has sent."""
        samples = scrape(self.nodes.url(self.reader), "vllm:prompt_tokens") | self._agent_metrics()
        with netns.inside(self._network.names[self.holder]):
            sent = Path("/proc/thread-self/net/dev").read_text().partition("eth0:")[2].split()[8]
        return Counter({name: int(n) for name, n in samples.items() if "_total" in name} | {"holder_bytes": int(sent)})

    def _store(self, tokens: int) -> bytes:
        asyncio.run(self.ask(self.holder, prompt := new_prompt(tokens), paced=False))
        if self.system.sources[-1] is not Source.PEER_GPU:
            self.empty_pages(self.holder)
        if self.system.sources[-1] in STORAGE:
            queues = "p2pkv_disk_waiting_blocks", "p2pkv_shared_waiting_blocks"
            self.nodes.wait_until(lambda: not any(map(self._agent_metrics().get, queues)), "a write to storage")
        return prompt

    def _agent_metrics(self) -> dict[str, float]:
        with netns.inside(self._network.names[self.reader]):
            return scrape(f"http://127.0.0.1:{CACHE_HTTP_PORT}") if self.system.cache == "p2pkv" else {}
