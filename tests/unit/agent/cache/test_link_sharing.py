"""An agent tells its engines apart when it decides what each of them loads over the node's link."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import Callable

import pytest

from p2pkv import config
from p2pkv.agent.daemon import Agent  # noqa: TID251
from p2pkv.client import AgentClient
from p2pkv.gossip.addresses import format_address
from p2pkv.index.chain import Chain
from p2pkv.wire.engine_types import PrefillRate
from tests.cluster.agents import make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys

LAYOUT = make_layout(65_536)
SETTINGS = ["state_dir=:memory:", "store.capacity=16MiB", "peer.port=0", "http.enabled=false"]
BLOCKS = 8
LOAD_BLOCK_S = 100
PREFILL = PrefillRate(block_us=2 * LOAD_BLOCK_S * 1_000_000)
StartLoad = Callable[[AgentClient, list[bytes]], None]


def loaded_blocks(engine: AgentClient, keys: list[bytes]) -> int:
    cache = engine.open(LAYOUT)
    visible(cache, keys)
    cache.submit_match(keys, pace=PREFILL)
    [result] = engine.poll(30_000)
    return result.ok.count(True)


def look_up_prompts(holder_socket: str, reader_socket: str, start_load: StartLoad) -> None:
    prompts = [new_keys(BLOCKS) for _ in range(4)]
    with AgentClient(holder_socket) as holder:
        for keys in prompts:
            assert all(holder.open(LAYOUT).put(keys, blocks_of(keys, LAYOUT.block_bytes), deadline_ms=30_000))
    with AgentClient(reader_socket) as first, AgentClient(reader_socket) as second:
        assert loaded_blocks(first, prompts[0]) == BLOCKS
        assert loaded_blocks(second, prompts[2]) == BLOCKS, "the first engine has not started its load"
        start_load(first, prompts[0])
        assert loaded_blocks(first, prompts[1]) == BLOCKS
        assert loaded_blocks(second, prompts[2]) == 0
        assert loaded_blocks(second, prompts[3]) == BLOCKS, "its GPU is now busy with the previous prompt"


@pytest.mark.parametrize("reads_directly", [False, True])
async def test_engine_recomputes_while_another_one_fills_the_link(reads_directly: bool) -> None:
    loop = asyncio.get_running_loop()

    async def plan_direct_read(keys: list[bytes]) -> None:
        agents[1].plane.service.plan(Chain.of(LAYOUT.namespace, keys), None)

    def start_load(engine: AgentClient, keys: list[bytes]) -> None:
        if reads_directly:
            asyncio.run_coroutine_threadsafe(plan_direct_read(keys), loop).result()
        else:
            assert all(engine.open(LAYOUT).get_into(keys[:1], [bytearray(LAYOUT.block_bytes)], deadline_ms=30_000))

    agents: list[Agent] = []
    async with contextlib.AsyncExitStack() as exits:
        directory = exits.enter_context(tempfile.TemporaryDirectory())
        sockets = [f"{directory}/holder", f"{directory}/reader"]
        for socket in sockets:
            seeds = [f"peer.seeds={format_address(each.network.card.address)}" for each in agents]
            agent = Agent(config.load(None, overrides=config.pairs([*SETTINGS, *seeds, f"engine.socket={socket}"])))
            await agent.start()
            exits.push_async_callback(agent.stop)
            agents.append(agent)
        agents[1].plane.transfers.cost_model.link_bytes_per_s = LAYOUT.block_bytes / LOAD_BLOCK_S
        await asyncio.to_thread(look_up_prompts, sockets[0], sockets[1], start_load)
