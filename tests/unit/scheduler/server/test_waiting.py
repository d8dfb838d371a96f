"""Which keys the router protects, and until when. The index is real, engines are simulated, and time is virtual."""

import asyncio
import contextlib
import json
import time
from array import array

import pytest

from p2pkv.config import Router
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.requests.body import BATCH_MAX
from p2pkv.scheduler.requests.routes import CHAT, COMPLETIONS, RESPONSES
from p2pkv.scheduler.routing.protection import RENEW_S
from p2pkv.scheduler.server.request import RoutedRequest
from p2pkv.scheduler.server.traffic import Traffic
from p2pkv.types import Tier
from tests.unit.scheduler.routing import conversations
from tests.unit.scheduler.routing.conversations import chat, tokens_of
from tests.unit.scheduler.routing.virtual_time import in_virtual_time

TEXT = 2_000 * "a"


class Cell(conversations.Cell):
    def __init__(self, engines=1):
        super().__init__()
        self.shared = Traffic(self.router, self, self.observer, Router())
        self.protections, self.protected, self.observer.protect = self.shared.protections, set(), self.protect
        self.only = [each.address for each in self.fleet.all[:engines]]
        for each in self.fleet.all:
            each.asked = True

    async def protect(self, slot, request):
        self.protected.add(request.keys)
        return len(request.keys) // 8

    def store(self, **body):
        [keys] = self.observer.resolve(PromptQuery(model="m"), tokens_of(body))[0].keys
        self.observer.index.apply(1, keys, Tier.DRAM)
        return keys

    @contextlib.asynccontextmanager
    async def waiting(self, path=COMPLETIONS, wait_s=1, drops_body=True, **body):
        with pytest.MonkeyPatch.context() as patch, RoutedRequest(self.shared) as routed:
            patch.setattr(time, "monotonic", asyncio.get_running_loop().time)
            routed.add(json.dumps({"model": "m", "stream": True} | body).encode())
            await routed.choose(path, {}, only=self.only)
            if drops_body:
                routed.drop_body()
            routed.on_response(200)
            await asyncio.sleep(wait_s)
            yield routed

    def problem(self, kind="protection"):
        return dict(self.shared.problems()).get(kind, "")


@pytest.mark.parametrize("engines", [1, 4])
@in_virtual_time
async def test_every_turn_of_a_chat_is_protected(engines):
    cell = Cell(engines)
    for turn in 0, 1, 2, 30:
        keys = cell.store(messages=chat(turn))
        async with cell.waiting(CHAT, messages=chat(turn)):
            assert keys in cell.protected and not cell.shared.unread_bytes
    assert sum(cell.router.prompts.tokenizations.values()) == 4


@in_virtual_time
async def test_a_request_that_does_not_wait_is_not_tokenized():
    cell = Cell()
    async with cell.waiting(prompt=TEXT, wait_s=0.4) as routed:
        routed.on_chunk(b"data: {}\n\n")
        assert not cell.shared.unread_bytes
        await asyncio.sleep(10)
    assert not cell.tokenized


@in_virtual_time
async def test_known_turns_are_protected_if_tokenization_fails():
    cell = Cell(4)
    keys = cell.store(messages=chat(0))
    async with cell.waiting(CHAT, wait_s=0, messages=chat(0)):
        cell.fails = True
    async with cell.waiting(CHAT, messages=chat(1)):
        assert (cell.protected, cell.protections.failures, cell.problem()) == ({keys}, 1, "")
    assert cell.shared.fallbacks.counts["tokens_unknown"] == 1


@in_virtual_time
async def test_an_engine_tokenizes_one_waiting_prompt_at_a_time():
    cell = Cell()
    cell.post = lambda *_, **__: asyncio.Event().wait()
    for started in 1, 2:
        async with cell.waiting(prompt=TEXT), cell.waiting(prompt=TEXT):
            assert cell.router.prompts.tokenizations["waiting"] == started


@pytest.mark.parametrize("dropped_after_s", [0, 1])
@in_virtual_time
async def test_kept_bodies_are_bounded(dropped_after_s, monkeypatch):
    monkeypatch.setattr("p2pkv.scheduler.server.waiting.UNREAD_BYTES_MAX", 3_000)
    cell = Cell()
    cell.post = lambda *_, **__: asyncio.Event().wait()
    async with cell.waiting(prompt=TEXT), cell.waiting(prompt=TEXT, wait_s=dropped_after_s, drops_body=False) as last:
        last.drop_body()
        await asyncio.sleep(1)
        assert 0 < cell.shared.unread_bytes <= 3_000 and "await tokenization" in cell.problem()
    assert not cell.shared.unread_bytes


@pytest.mark.parametrize("size", [3, BATCH_MAX + 1])
@pytest.mark.parametrize("encode", [str, lambda text: array("I", text.encode()).tolist()])
@in_virtual_time
async def test_each_prompt_of_a_batch_is_protected(encode, size):
    cell, texts = Cell(), [f"{number:4}{TEXT}" for number in range(size)]
    keys = [cell.store(prompt=each) for each in texts]
    async with cell.waiting(prompt=[encode(each) for each in texts]):
        assert cell.protected == set(keys[:BATCH_MAX]) and cell.protections.active == 1
        assert ("batch" in cell.problem()) == (size > BATCH_MAX)


@in_virtual_time
async def test_malformed_prompts_of_a_batch_are_skipped():
    cell = Cell()
    keys = cell.store(prompt=TEXT)
    async with cell.waiting(prompt=["", None, [], {}, [-1], 1, TEXT]):
        assert cell.protected == {keys}


@pytest.mark.parametrize("engines", [1, 4])
@pytest.mark.parametrize("prompt", [TEXT, [1] * 500], ids=["text", "ids"])
@pytest.mark.parametrize(("layout", "cause"), [({"tenant": "acme"}, "names no tenant"), ({"hash_seed": "0"}, "seed")])
@in_virtual_time
async def test_a_failed_lookup_is_reported(layout, cause, prompt, engines):
    cell = Cell(engines)
    cell.layouts[0] = cell.layouts[0].replace(**layout)
    async with cell.waiting(prompt=prompt):
        assert cause in cell.problem() and not cell.router.prompts.tokenizations["waiting"]
    assert cell.shared.fallbacks.counts["hashes_unknown"] == 1


@in_virtual_time
async def test_engines_of_different_tenants_are_reported():
    cell = Cell(2)
    cell.fleet.all[0].load = EngineLoad(cache="m", waiting=1_000, running=1_000)
    cell.fleet.all[1].load = EngineLoad(cache="m", tenant="acme")
    async with cell.waiting(prompt=TEXT) as routed:
        assert routed.current.endpoint is cell.fleet.all[1]
    assert cell.shared.fallbacks.counts["hashes_unknown"] == 1


@pytest.mark.parametrize("chunk_bytes", [1, 5, 1 << 20])
@pytest.mark.parametrize(
    ("path", "early"),
    [
        (CHAT, b": keep-alive\n\n:\r\n\r\nretry: 5\nid: 1\ndata: \n\n"),
        (CHAT, b'event: ping\r\ndata: {"type": "ping"}\r\n\r\n'),
        (
            RESPONSES,
            b':\n\nevent: response.created\ndata: {"response":{"id":"resp_1","tools":"%b"}}\n\n' % (9_000 * b"t"),
        ),
    ],
    ids=["comments", "ping", "created"],
)
@in_virtual_time
async def test_protection_ends_with_the_first_token(path, early, chunk_bytes):
    cell = Cell()
    cell.store(messages=chat(0))
    cell.fleet.all[0].load = EngineLoad(waiting=int(path == RESPONSES))
    async with cell.waiting(path, messages=chat(0), input=chat(0)) as routed:
        for part, active in (early, 1), (b"data: {}\n\n", 0):
            assert not cell.shared.first_token_s["seen"]
            for at in range(0, len(part), chunk_bytes):
                routed.on_chunk(part[at : at + chunk_bytes])
            await asyncio.sleep(100)
            assert cell.protections.active == active
    if path == RESPONSES:
        assert await cell.shared.responses.owner("resp_1", cell.fleet.all[:1], "")


@in_virtual_time
async def test_an_unstreamed_request_is_protected_while_its_engine_has_a_queue():
    cell = Cell()
    cell.store(prompt=TEXT)
    cell.fleet.all[0].load = EngineLoad(waiting=1)
    async with cell.waiting(prompt=TEXT, stream=False, wait_s=100):
        assert cell.protections.active == 1
        cell.fleet.all[0].load = EngineLoad()
        await asyncio.sleep(RENEW_S)
        assert cell.protections.active == 0
