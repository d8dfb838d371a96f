"""Where agents keep the windows and states of SGLang's hybrid models. Each replica has two ranks on one node."""

import contextlib
import dataclasses
import os
import random
import uuid

import pytest

from p2pkv.client import AgentClient
from p2pkv.launch.agent import agent_arguments
from p2pkv.testing import Cell
from p2pkv.testing.cell import metric, wait_until
from p2pkv.types import Layout
from tests.conformance.replicas import sglang_turns
from tests.conformance.replicas.sglang_ranks import PAGE, RANKS, WINDOW, Rank, Replica
from tests.conformance.replicas.sglang_turns import keys_of_pages, turn
from tests.conformance.replicas.tensors import model_folder

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]
both = pytest.mark.parametrize("connector", ["hicache", "linker"])

PAGE_BYTES = 16 << 10  # of one rank of an MHA model, in its full and in its windowed layers
ARENA_BLOCKS = 2_048
WINDOW_PAGES = WINDOW // PAGE


def pages(count):
    return random.choices(range(2, 1000), k=count * PAGE)


class OtherModel:
    """The traffic of a dense model whose blocks have the same size. Each prompt has ``PROMPT_BLOCKS``."""

    PROMPT_BLOCKS = 8

    def __init__(self, agent):
        self._client = AgentClient(agent.socket)
        self.close = self._client.close
        layout = Layout(model="other", revision="1", kv_dtype="uint8", block_tokens=PAGE, block_bytes=PAGE_BYTES)
        self.cache = self._client.open(layout)

    def serve(self, keys=None):
        keys = keys or [os.urandom(32) for _ in range(self.PROMPT_BLOCKS)]
        self.cache.match(keys, deadline_ms=20_000)
        self.cache.put_from(keys, lambda at, block: None, deadline_ms=20_000)
        return keys

    def fill(self, arenas):
        return [self.serve() for _ in range(int(arenas * ARENA_BLOCKS) // self.PROMPT_BLOCKS)]

    def serve_until(self, condition, failure):
        wait_until(lambda: condition() or not self.serve(), failure)

    def has(self, keys):
        return set(self.cache.locate(keys, deadline_ms=20_000)) == {"local"}


@pytest.fixture
def small_cell(monkeypatch):
    def small(**named):
        return agent_arguments(**named | {"capacity": ARENA_BLOCKS * PAGE_BYTES})

    monkeypatch.setattr("p2pkv.testing.cell.agent_arguments", small)
    with Cell() as started:
        yield started


@pytest.fixture
def exits():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def launch(exits, tmp_path):
    folder = model_folder(uuid.uuid4().hex, "1")

    def launched(connector, model, agent):
        options = [{"socket": agent.socket, "deadline_ms": 20_000}] * RANKS
        replica = Replica(tmp_path / uuid.uuid4().hex, connector, model, folder, options, 1)
        exits.callback(replica.close)
        replica.call(Rank.layouts)  # waits for the start
        return replica

    return launched


def places(rank, pool, tokens, count):
    keys = keys_of_pages(tokens)[-count:]
    return rank.p2pkv.store.locate(rank.p2pkv.layouts[pool], keys)


def in_arena(replica, pool, tokens, count=1):
    """Return whether the replica's agent has each rank's blocks of the last pages of ``tokens``."""
    return {place == "local" for found in replica.call(places, pool, tokens, count) for place in found}


def look_up_again(rank, tokens):
    rank.p2pkv.present("kv", sglang_turns.page_names(tokens), repeated=True)


@pytest.mark.parametrize(
    ("connector", "model"),
    [("linker", "mha+swa"), ("linker", "mha+mamba"), ("hicache", "mha+swa"), ("hicache", "mla+mamba")],
)
def test_a_reader_hands_its_checkpoint_to_the_home_and_keeps_only_spare_copies(
    small_cell, exits, launch, connector, model
):
    home, reader = (launch(connector, model, agent) for agent in (small_cell.a, small_cell.b))
    pool = "swa" if "swa" in model else "mamba"
    other = exits.enter_context(contextlib.closing(OtherModel(small_cell.b)))
    first = pages(16)
    second = first + pages(4)
    home.call(turn, [*first, 1])
    other.fill(0.75)  # with more free memory, the reader would keep a second copy
    small_cell.wait_for_gossip()

    assert reader.call(turn, [*second, 1]) == [len(first)] * RANKS
    other.serve_until(lambda: in_arena(home, pool, second) == {True}, "the checkpoint stays with the reader")
    assert not metric(small_cell.b, "p2pkv_pool_moved_bytes_total", reason="forwarded"), "it was about to be evicted"
    checkpoint_bytes = sum(each[pool].block_bytes for each in reader.call(Rank.layouts))
    attention_bytes = sum(each.block_bytes for each in _full_layouts(reader, pool)) * len(second) // PAGE
    wait_until(
        lambda: metric(small_cell.b, "p2pkv_pool_borrowed_bytes") >= attention_bytes + 2 * checkpoint_bytes,
        "the reader needs its copies of the checkpoints",
    )
    with small_cell.killed(small_cell.b):
        assert home.call(turn, [*second, 1]) == [len(second)] * RANKS


def _full_layouts(replica, windowed_pool):
    return {layout for each in replica.call(Rank.layouts) for name, layout in each.items() if name != windowed_pool}


@both
def test_a_checkpoint_is_forwarded_with_its_prompt(small_cell, exits, launch, connector):
    home, peer = (launch(connector, "mha+swa", agent) for agent in (small_cell.a, small_cell.b))
    other = exits.enter_context(contextlib.closing(OtherModel(small_cell.a)))
    prompt = pages(24)
    home.call(turn, [*prompt, 1], (), 8 * PAGE)
    other.fill(0.75)
    other.serve_until(lambda: in_arena(home, "kv", prompt) == {False}, "the prompt is not evicted")
    with small_cell.killed(small_cell.a):
        assert peer.call(turn, [*prompt, 1]) == [len(prompt)] * RANKS


@both
def test_superseded_checkpoints_are_evicted_before_older_prompts(cell, exits, launch, connector):
    agent = exits.enter_context(cell.lone_agent(ARENA_BLOCKS * PAGE_BYTES))
    replica = launch(connector, "mha+swa", agent)
    other = exits.enter_context(contextlib.closing(OtherModel(agent)))
    for keys in other.fill(1.25)[:32]:
        other.serve(keys)  # evicted prompts return, so memory is short
    older = other.fill(0.125)

    first, omitted_answer = pages(16), [*pages(4), 1]
    second = first + pages(8)
    replica.call(turn, [*first, 1], omitted_answer, 8 * PAGE)
    replica.call(look_up_again, second)  # a repeated lookup is no second branch
    assert replica.call(turn, [*second, 1]) == [len(first)] * RANKS

    superseded = {"chunk": first[: 8 * PAGE], "turn": first, "answer": [*first, 1, *omitted_answer]}
    for name, tokens in superseded.items():
        other.serve_until(lambda t=tokens: in_arena(replica, "swa", t, WINDOW_PAGES) == {False}, "nothing is evicted")
        assert all(map(other.has, older)), f"the checkpoint of the {name} has outlasted an older prompt"
    assert replica.call(turn, [*second, 1]) == [len(second)] * RANKS


def add_drafter_pool(rank, indices_from_pool):
    """Register a drafter's pool as SGLang does after the start, and return the window that the backend publishes."""
    from sglang.srt.mem_cache.hicache_storage import SidecarPoolSpec

    entry = rank.tree.host_pool_group.entry_map["swa"]
    spec = SidecarPoolSpec("draft_swa", indices_from_pool)
    rank.tree.register_sidecar_pool(spec, dataclasses.replace(entry, name="draft_swa"))
    return rank.p2pkv.layouts["draft_swa"].window_tokens


@pytest.mark.parametrize(("indices_from_pool", "window_tokens"), [("swa", WINDOW), ("kv", 0)])
def test_a_drafters_pool_has_a_window_only_if_it_uses_the_windows_slots(cell, launch, indices_from_pool, window_tokens):
    replica = launch("hicache", "mha+swa", cell.a)
    assert replica.call(add_drafter_pool, indices_from_pool) == [window_tokens] * RANKS


def count_copied_pages(rank):
    rank.copied_pages = 0
    for pool in rank.tree.linker.cache_linker._devices.values():

        def read(rows, *arguments, original=pool.read):
            rank.copied_pages += len(rows)
            return original(rows, *arguments)

        pool.read = read


def turn_with_lost_copies(rank, tokens, lost):
    """Serve a request, and return how many pages were copied. The index lists the ``lost`` pages only at a peer."""
    store, keys = rank.p2pkv.store, set(keys_of_pages(tokens)[lost])

    def locate(layout, some):
        found = type(store).locate(store, layout, some)
        return ["peer" if key in keys else place for key, place in zip(some, found, strict=True)]

    store.locate = locate
    count_copied_pages(rank)
    turn(rank, tokens)
    return rank.copied_pages


@pytest.mark.parametrize("lost", [slice(0), slice(2, 5), slice(9, 11)], ids=["none", "loaded", "stale-index"])
def test_the_linker_copies_only_the_pages_that_it_has_computed(cell, launch, lost):
    writer, reader = (launch("linker", "mha+swa", agent) for agent in (cell.a, cell.b))
    first = pages(8)
    second = first + pages(4)
    writer.call(turn, [*first, 1])
    cell.wait_for_gossip()
    assert reader.call(turn_with_lost_copies, [*second, 1], lost) == [4 + WINDOW_PAGES] * RANKS
    cell.wait_for_gossip()
    assert writer.call(turn, [*second, 1]) == [len(second)] * RANKS


def insert_counted(rank, tokens, lost):
    sglang_turns.insert(rank, tokens, [len(tokens)])
    sglang_turns.forget(rank)
    rank.p2pkv.store.delete(rank.p2pkv.layouts["kv"], [keys_of_pages(tokens)[at] for at in lost])
    count_copied_pages(rank)
    sglang_turns.insert(rank, tokens, [len(tokens)])
    sglang_turns.forget(rank)
    return rank.copied_pages


def test_the_linker_fills_the_gaps_of_a_prompt_that_its_agent_has(cell, launch):
    replica, prompt = launch("linker", "mha", cell.a), pages(8)
    assert replica.call(insert_counted, prompt, [1, 4, 5]) == [3] * RANKS
    assert replica.call(turn, [*prompt, 1]) == [len(prompt)] * RANKS
