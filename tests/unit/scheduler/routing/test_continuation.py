"""Routing by a conversation's earlier turns, with the real index and block hashes. Engines are simulated."""

import asyncio
import json
import random
import time
from types import SimpleNamespace

import pytest

from p2pkv.scheduler.engines.endpoint import ServedModel
from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.policy.profiles import Threshold
from p2pkv.scheduler.requests.body import JsonObject, RequestBody
from p2pkv.scheduler.requests.outline import UNRENDERED_FIELDS
from p2pkv.scheduler.requests.routes import CHAT, COMPLETIONS, MESSAGES, RESPONSES
from p2pkv.scheduler.routing import continuation, prompt_reader
from p2pkv.scheduler.server.held import HeldRequest
from p2pkv.scheduler.server.prefill import RemotePrefill
from p2pkv.types import Tier
from tests.cluster.shards import stages
from tests.router.vllm_surface import PROMPT_FIELDS
from tests.unit.scheduler.routing.conversations import Cell, chat, message, tokens_of

MARKER = {"cache_control": {"type": "ephemeral"}}


@pytest.fixture
def cell():
    return Cell()


@pytest.mark.parametrize("path", [CHAT, COMPLETIONS, MESSAGES, RESPONSES])
async def test_later_turns_find_their_prefix_without_waiting(cell, path):
    await cell.serve(chat(0, seed=1), path, at=0)
    await cell.serve(chat(0), path, at=1)
    for turn in range(1, 40):
        chosen = await cell.serve(chat(turn), path, max_tokens=turn)
        assert not cell.waited and chosen.order[0].endpoint is cell.fleet.all[1]
        assert chosen.order[0].local == pytest.approx(cell.hit, rel=0.01)
        assert not chosen.measurable_tokens(chosen.order[0])
    assert cell.tokenized < cell.sent / 5 and "engine:3" not in cell.tokenizer_url


@pytest.mark.parametrize("path", [CHAT, COMPLETIONS])
async def test_four_routers_keep_the_hit_rate_of_one(path, monkeypatch):
    async def local_hits(count):
        cell, rng = Cell(), random.Random(1)
        routers = [cell.new_router() for _ in range(count)]
        for turn in range(24):
            for seed in range(4):
                cell.router = routers[rng.randrange(4) % count]
                moved = None if turn % 12 else (seed + turn // 12) % 4  # as if by load
                await cell.serve(chat(turn, seed, first=2_000), path, at=moved)
        return cell.hits, sum(each.prompts.recognized for each in routers)

    (one, _), (four, recognized) = await local_hits(1), await local_hits(4)
    monkeypatch.setattr(prompt_reader, "KNOWN_BYTES", 0)
    assert await local_hits(1) == (one, 0)
    assert four == one and recognized > 48


async def test_turns_that_another_router_served_count_as_cached(cell):
    first = cell.router
    await cell.serve(chat(0))
    for turn, waited in (5, "ambiguous"), (11, None):
        cell.router = cell.new_router()
        await cell.serve(chat(turn))
        cell.router = first
        assert (await cell.serve(chat(turn + 1))).order[0].local == pytest.approx(cell.hit, rel=0.01)
        assert cell.waited == waited


async def test_turns_that_the_client_wrote_are_no_hits(cell):
    for turn in 0, 6, 12:
        assert (await cell.serve(chat(turn))).order[0].local == cell.hit


async def test_an_eviction_just_after_a_turn_is_noticed(cell):
    await cell.serve(chat(0), at=0)
    (await cell.serve(chat(1))).prepared.prompt.turn.in_flight.until = time.monotonic() + 600
    cell.observer.index.remove_node(1)
    assert (await cell.route(chat(2))).order[0].local == 0


async def test_a_release_does_not_overtake_a_lease_that_waits_for_its_tokens(cell):
    leases, sent, session = cell.traffic().leases, asyncio.Queue(), {"x-session-id": "s"}
    leases._agent = lambda _: SimpleNamespace(card=SimpleNamespace(features=()))
    leases._send = lambda agent, request, response: sent.put(type(request).__name__)
    await cell.serve(chat(0))
    turns = [await cell.route(chat(turn), headers=session, prompt_cache_retention="1m") for turn in (1, 2)]
    turns.append(await cell.route(chat(3), headers=session | {"x-dynamo-session-final": "true"}))
    for chosen in turns:
        cell.router.picked(chosen, chosen.order[0])
        leases.submit(chosen.prepared.lease, 2)
    assert [await sent.get() for _ in turns] == ["PlaceLease", "PlaceLease", "EndLease"]
    await leases.finish()
    assert sent.empty() and not leases._requests


async def test_a_lease_says_how_long_it_has_waited_for_its_tokens(cell, monkeypatch):
    leases, sent = cell.traffic().leases, asyncio.Queue()
    leases._agent = lambda _: SimpleNamespace(card=SimpleNamespace(features=()))
    leases._send = lambda agent, request, response: sent.put(request)
    lease, clock = (await cell.serve(chat(0), prompt_cache_retention="1m")).prepared.lease, [0.0]
    monkeypatch.setattr("p2pkv.scheduler.routing.leases.time", SimpleNamespace(monotonic=lambda: clock[0]))

    async def exact():
        clock[0] += 3
        return await lease.prompt.exact()

    leases.submit(lease._replace(prompt=SimpleNamespace(exact=exact)), 2)
    assert (await sent.get()).age_ms == 3_000
    await leases.finish()


@pytest.mark.parametrize("field", ["cache_salt", "tools", "system", "chat_template_kwargs", "lora_path", "unknown"])
async def test_another_value_of_a_field_is_another_conversation(cell, field):
    await cell.serve(chat(0), **{field: "a"})
    assert [await cell.waits(chat(1), **{field: each}) for each in "ab"] == [None, "new"]


def test_no_field_that_vllm_renders_is_ignored():
    assert UNRENDERED_FIELDS.isdisjoint(PROMPT_FIELDS)


async def test_keys_are_not_reused_for_other_clients_adapters_or_caches(cell):
    await cell.serve(chat(0))
    assert await cell.waits(chat(1), headers={"authorization": "Bearer other"})
    assert await cell.waits(chat(1), model="lora")
    for each in cell.fleet.all:
        each.models["lora"] = ServedModel("/v2", "m")
    assert await cell.waits(chat(2), model="lora")
    cell.layouts[0] = cell.layouts[0].replace(revision="next")
    cell.observer.network.changes += 1
    assert await cell.waits(chat(1))


@pytest.mark.parametrize("mark", [lambda each: each | MARKER, lambda each: MARKER | each], ids=["last", "first"])
async def test_moving_markers_and_billing_headers_are_ignored(cell, mark):
    for turn in range(3):
        *earlier, last = chat(turn)
        system = [{"type": "text", "text": f"x-anthropic-billing-header: cch={turn};"}]
        chosen = await cell.serve([*earlier, mark(last)], MESSAGES, system=system)
        assert not turn or chosen.prepared.prompt.continuation.follows_turn


async def test_a_branch_counts_only_what_it_shares(cell):
    for turn in range(14):
        await cell.serve(chat(turn), at=0)
    edited = chat(9)
    edited[7] = message("user", "pruned")
    assert await cell.waits(edited)
    for shared, replies in (chat(3), 0), (chat(11)[:-1], 0), (chat(13)[:-1], 1):
        chosen = await cell.serve([*shared, message("user", "other", 2_000), *chat(replies)[2:]])
        assert not cell.waited and chosen.order[0].local == pytest.approx(cell.hit, rel=0.01)
    assert await cell.waits(chat(0, seed=1, first=100)), "a common system prompt is not an earlier turn"
    assert await cell.waits([*chat(13), message("user", "document", 60_000)])


async def test_evicted_and_failed_turns_are_no_hits(cell):
    await cell.serve(chat(0), at=0)
    (await cell.serve(chat(1))).prepared.prompt.on_failure()
    assert (await cell.route(chat(1))).order[0].local == cell.hit
    cell.observer.index.remove_node(1)
    await cell.serve(chat(0, seed=1), at=0)
    assert (await cell.serve(chat(1))).order[0].local == cell.hit < 2_100 and not cell.waited


async def test_a_turn_in_prefill_is_a_hit_only_at_its_engine(cell):
    await cell.serve(chat(0), at=0)
    chosen = await cell.route(chat(1))
    cell.router.picked(chosen, chosen.order[1])
    match = (await cell.route(chat(1))).match
    assert match.in_flight == (chosen.order[1].endpoint, chosen.request.blocks) and match.reach == chosen.match.reach


async def test_a_hybrid_model_needs_no_checkpoint_of_an_earlier_turn(cell):
    cell.layouts[:] = stages()
    for each in cell.fleet.all:
        each.take(EngineLoad(node=each.node, shard_nodes=(each.node, each.node)), time.monotonic())
    for turn in range(3):
        previous = await cell.serve(chat(turn), at=2)
    best = (await cell.route(chat(3))).order[0]
    assert not cell.waited and (best.endpoint, best.local) == (cell.fleet.all[2], 16 * previous.request.blocks)
    assert await cell.waits([*chat(2)[:-1], message("user", "other")])


async def test_a_prompt_near_a_context_limit_is_counted(cell):
    length = (await cell.serve(chat(0), at=0)).request.tokens
    short = cell.fleet.all[0]
    short.context_tokens = length + 1_000
    assert not await cell.waits(chat(1))
    for turn, fits in (4, True), (5, False):
        chosen = await cell.route(chat(turn))
        assert cell.waited == "context" and (chosen.order[0].endpoint is short) == fits
    assert (await cell.route(chat(6))).order[0].endpoint is not short and not cell.waited


@pytest.mark.parametrize(("keep", "waits"), [(5_000, "context"), (50_000, None)])
async def test_a_truncated_prompt_is_tokenized(cell, keep, waits):
    await cell.serve(chat(0), truncate_prompt_tokens=keep)
    assert await cell.waits(chat(1), truncate_prompt_tokens=keep) == waits


async def test_only_new_tokens_count_for_a_handoff(cell, monkeypatch):
    await cell.serve(chat(0), at=0)
    cell.add_prefiller()
    cell.router.policy.threshold = Threshold(prompt_tokens=0, uncached_tokens=400)
    for turn in range(1, 6):
        assert (await cell.serve(chat(turn))).handoff is None and not cell.waited
    chosen = await cell.route([*chat(5), message("user", "file", 2_000)])
    assert chosen.handoff is not None and not cell.waited
    monkeypatch.setattr("p2pkv.scheduler.server.prefill.PUBLISH_TIMEOUT_S", 0.2)
    monkeypatch.setattr(RemotePrefill, "_post", lambda *_: asyncio.sleep(0, (200, b"{}")))
    prefill = RemotePrefill(cell.traffic(), chosen, chosen.handoff)
    await prefill.run(CHAT, JsonObject(b"{}"), [])
    assert prefill.result == "incomplete", "the decoder waits for the new blocks, not only for the known ones"
    exact = await chosen.prepared.prompt.exact()
    cell.observer.index.apply(4, exact.keys[0].keys[0], Tier.DRAM)
    assert cell.router.is_cached(exact, cell.fleet.all[0])
    assert await cell.waits([*chat(5), message("assistant", "long", 4_000), message("user", 0)]) == "prefill"


async def test_a_template_that_rewrites_earlier_turns_is_noticed(cell):
    def with_reasoning(seed):
        return [*chat(0, seed), message("assistant", 0) | {"reasoning": 8_000 * "r"}, message("tool", 0)]

    for seed in range(3):
        await cell.serve(with_reasoning(seed), at=0)
    await cell.serve([*with_reasoning(0), message("user", 1, 16_000)])
    await cell.serve(moved := [*with_reasoning(1), message("user", 1)], at=1)
    chosen = await cell.route([*moved, message("assistant", 1), message("tool", 1)])
    assert chosen.order[0].endpoint is cell.fleet.all[1]
    cell.add_prefiller()
    assert [await cell.waits([*with_reasoning(2), message(role, 1)]) for role in ("tool", "user")] == [None, "prefill"]


async def test_a_prefetch_names_the_blocks_of_later_turns(cell):
    [keys] = (await cell.serve(chat(0), at=0)).prepared.prompt.reading.keys
    cell.observer.index.remove_node(1)
    cell.observer.index.apply(1, keys.keys[0], Tier.SSD)
    network, asked = cell.observer.network, asyncio.Queue()

    async def call(node, request, *_, **__):
        asked.put_nowait((node, len(request.keys)))
        return SimpleNamespace(blocks=0)

    network.supports, network.call = lambda *_: True, call
    chosen, selection = await cell.route(chat(2)), SimpleNamespace(current=lambda: cell.engines, found=cell.engines)
    HeldRequest(cell.traffic(), chosen.prepared, selection, None, 0).prefetch()
    assert not cell.waited and await asked.get() == (2, len(tokens_of(cell.body)) // 64)


async def test_a_failed_refresh_is_reported_and_repeated(cell, monkeypatch):
    await cell.serve(chat(0))
    with monkeypatch.context() as patch:
        patch.setattr(continuation, "REFRESH_S", 0)
        patch.setattr(cell, "fails", True)
        await cell.serve(chat(1))
    assert (await cell.serve(chat(2))).prepared.fallback.cause == "tokens_unknown"
    assert (await cell.serve(chat(3))).prepared.fallback is None


@pytest.mark.parametrize("limit", ["BACKGROUND_MAX", "BACKGROUND_BYTES"])
async def test_background_tokenization_is_bounded(cell, monkeypatch, limit):
    monkeypatch.setattr(prompt_reader, limit, 1)
    for seed in range(2):
        await cell.serve(chat(0, seed))
    for seed in range(2):
        chosen = await cell.route([*chat(0, seed), message("user", "file", 13_000)])
        cell.router.picked(chosen, chosen.order[0])
    assert cell.router.prompts.tokenizations["refresh"] == 1
    assert await cell.waits(chat(16), prompt_cache_retention="1h") == "busy"
    await cell.router.prompts.stop()


async def test_the_least_recently_used_conversation_is_forgotten(monkeypatch):
    monkeypatch.setattr(prompt_reader, "KNOWN_BYTES", 10_000)  # two prompts
    cell = Cell()
    for seed in 0, 1, 0, 2:
        await cell.serve(chat(1, seed))
    assert [await cell.waits(chat(2, seed)) for seed in (0, 1)] == [None, "new"]


@pytest.mark.parametrize("prompt", [1, "", [{}], [{}, 1, None], {"a": 1}, [""], [{"type": "image"}]])
async def test_a_malformed_prompt_is_routed(cell, prompt):
    cell.post = lambda *_, **__: asyncio.sleep(0, b'{"token_ids":[1]}')
    body = RequestBody(CHAT, "", json.dumps({"messages": prompt, "tools": 2_000 * "t", "\ud83d": 1}).encode())
    for _ in range(2):
        chosen = await cell.router.choose(body, {}, cell.engines)
        cell.router.picked(chosen, chosen.order[0])
    assert cell.router.prompts.recognized == 1
