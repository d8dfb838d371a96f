"""The tier loses no hits in a busy engine. Runs vLLM's scheduler with real agents."""

from __future__ import annotations

import contextlib
import random
import warnings
from unittest.mock import patch

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.request import RequestStatus

    from p2pkv.connectors.vllm.common.metrics import LOAD_BLOCKS, LOAD_FAILURES, STORE_BLOCKS
    from p2pkv.connectors.vllm.tier import lookup
    from tests.vllm.engine import PATIENCE_MS, make_model
    from tests.vllm.offloading_cell import PROMPT, agents, both_connectors, cell, chunks  # noqa: F401
    from tests.vllm.offloading_engine import OffloadingEngine

from tests.cluster.agents import COMMAND, eventually

pytestmark = pytest.mark.filterwarnings("ignore")

DENSE = ("full",)
all_kinds = pytest.mark.parametrize("kinds", [DENSE, ("full", "window"), ("full", "state")], ids="+".join)


def start(cell, kinds=DENSE, **arguments):
    """Start an engine whose waits end by events, and not by its measured prefill time."""
    engine = cell.start(kinds, options={"lookup_wait_ms": PATIENCE_MS}, **arguments)
    engine.tier._prefill_rate.seconds = lambda position, blocks: PATIENCE_MS / 1000
    return engine


def prompt(seed, tokens):
    return random.Random(seed).choices(range(2, 100), k=tokens)


def at_peer(cell, engine, text):
    cell.hold(engine, *[chunks(len(text))] * len(engine.tier._layouts), prompt=text)
    return text


def decoding(engine, tokens, max_tokens=800):
    """Start a request that occupies pages, and wait for its first token."""
    name = engine.add(prompt("decoding", tokens), max_tokens=max_tokens)
    engine.run_until(lambda: name in engine.cached)
    settle(engine)
    return name


def settle(engine, steps=4):
    """Run steps, in each of which the agent finishes its jobs."""
    for _ in range(steps):
        engine.step()
        engine.tier._drain(until=None)


def abort(engine, name):
    engine.scheduler.finish_requests(name, RequestStatus.FINISHED_ABORTED)


def loads(engine):
    return engine.counters[LOAD_BLOCKS, "local"] + engine.counters[LOAD_BLOCKS, "peer"]


def is_unpinned(engine):
    planner = engine.tier._planner
    return planner._space.available == planner._slots and not planner._requests


@both_connectors
def test_loaded_prefix_survives_stores_while_it_waits_for_pages(cell, plain):
    engine = start(cell, plain=plain, slots=22, pages=24)
    decoding(engine, 70, max_tokens=200)
    name = engine.add(at_peer(cell, engine, prompt(1, 325)))
    settle(engine, 150)
    assert name not in engine.cached
    engine.run()
    assert (engine.cached[name], cell.saved_tokens, loads(engine)) == (320, 320, 20)
    assert is_unpinned(engine)


def test_loads_leave_pages_for_the_windows_of_their_requests(cell):
    engine = start(cell, ("full", "window"), slots=60, pages=28, max_num_batched_tokens=64, max_num_seqs=8)
    names = [engine.add(at_peer(cell, engine, prompt(n, 160)) + prompt(f"tail {n}", 40)) for n in range(2)]
    settle(engine, 1)
    engine.run()
    assert [engine.cached[name] for name in names] == [160, 160]


def test_store_takes_the_room_of_a_waiting_prefix_which_is_counted_and_reloaded(cell):
    engine = start(cell, slots=20, pages=24)
    decoding(engine, 66, max_tokens=25)
    name = engine.add(at_peer(cell, engine, prompt(1, 325)))
    settle(engine, 30)
    engine.run()
    assert (engine.cached[name], engine.counters[STORE_BLOCKS,]) == (320, 5)
    assert (loads(engine), engine.counters[LOAD_FAILURES, "evicted"]) == (21, 1)
    cell.expect_saved(320)


def test_loads_of_aborted_and_preempted_requests_save_nothing(cell):
    options = {"lookup_wait_ms": PATIENCE_MS, "new_weights_on_reset": False, "cost_aware": False}
    engine = cell.start(DENSE, options=options, slots=40, pages=24)
    running = engine.add(at_peer(cell, engine, prompt(2, 70)), max_tokens=30)
    engine.run_until(lambda: running in engine.cached)
    waiting = engine.add(at_peer(cell, engine, prompt(1, 325)))
    settle(engine)
    abort(engine, waiting)
    assert loads(engine) == 24
    assert engine.scheduler.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
    engine.run()
    assert loads(engine) >= 28
    cell.expect_saved(64)


def test_hit_in_the_gpu_cache_does_not_take_the_room_of_a_waiting_prefix(cell):
    engine = start(cell, slots=20, pages=24, scheduling_policy="priority")
    running = decoding(engine, 65)
    name = engine.add(at_peer(cell, engine, prompt(1, 325)))
    settle(engine, 3)
    engine.add(prompt("decoding", 65), priority=-1)
    settle(engine, 3)
    abort(engine, running)
    engine.run()
    assert (engine.cached[name], loads(engine)) == (320, 20)


@all_kinds
def test_burst_of_hits_larger_than_the_pool_loses_none(cell, kinds):
    engine = start(cell, kinds, slots=26, pages=48)
    names = [engine.add(at_peer(cell, engine, prompt(n % 7, 165)), max_tokens=5 + 3 * n) for n in range(16)]
    engine.run()
    assert [engine.cached[name] for name in names] == [160] * 16
    assert is_unpinned(engine)


@pytest.mark.parametrize("stalls", [False, True])
def test_hit_waits_for_stores_to_free_the_pool_but_not_forever(cell, stalls):
    engine = start(cell, slots=12)
    with patch.object(engine.tier, "submit_store") as store:
        engine.add(prompt(1, 130))
        engine.run_until(lambda: store.called)
    name = engine.add(at_peer(cell, engine, PROMPT), max_offload_tokens=0)
    settle(engine, 20)
    assert name not in engine.cached
    if stalls:
        engine.tier.slot_wait_s = lambda tokens: 0.0
        engine.run_until(lambda: name in engine.cached)
    engine.tier.submit_store(*store.call_args.args)
    engine.run()
    assert (engine.cached[name], engine.counters[LOAD_FAILURES, "busy"]) == ((64, 6) if stalls else (160, 0))


@both_connectors
def test_urgent_request_takes_the_room_of_an_unimportant_one(cell, plain):
    engine = start(cell, plain=plain, slots=22, pages=24, scheduling_policy="priority")
    running = decoding(engine, 66)
    unimportant = engine.add(at_peer(cell, engine, prompt(1, 325)), priority=5)
    settle(engine)
    assert loads(engine) == 20
    urgent = engine.add(at_peer(cell, engine, PROMPT), priority=-5)
    settle(engine)
    assert (engine.cached.get(urgent), engine.cached.get(unimportant)) == (160, None)
    abort(engine, running)
    engine.run()
    assert engine.cached[unimportant] == 320
    assert engine.counters[LOAD_FAILURES, "evicted"] == loads(engine) - 30 > 0


@pytest.mark.parametrize("event", ["abort", "reset"])
def test_pins_end_with_their_request_and_with_a_reset(cell, event):
    engine = start(cell, slots=22, pages=24)
    running = decoding(engine, 66)
    name = engine.add(at_peer(cell, engine, prompt(1, 325)))
    settle(engine)
    if event == "abort":
        abort(engine, name)
    else:
        assert engine.scheduler.reset_connector_cache()
    abort(engine, running)
    engine.run()
    assert is_unpinned(engine)


@all_kinds
@pytest.mark.parametrize("earlier_hit", [0, 64])
def test_request_that_has_waited_looks_up_again(cell, monkeypatch, kinds, earlier_hit):
    monkeypatch.setattr(lookup, "RECHECK_S", 0.0)
    engine = start(cell, kinds, pages=44, max_num_batched_tokens=64, max_num_seqs=4)
    running, text = decoding(engine, 400), prompt(1, 325)
    before = cell.reader.metric("p2pkv_lookup_tokens_total")
    at_peer(cell, engine, text[: earlier_hit + 1])
    name = engine.add(text)
    settle(engine)
    at_peer(cell, engine, text)
    looked_up = cell.reader.metric("p2pkv_lookup_tokens_total")
    assert looked_up > before
    abort(engine, running)
    engine.run()
    assert engine.cached[name] == 320
    assert cell.reader.metric("p2pkv_lookup_tokens_total") == looked_up, "the hit rate counts a request once"


@pytest.mark.parametrize(
    ("first", "second", "tokens"),
    [
        ({}, {}, 160),
        ({"max_offload_tokens": 0}, {}, 0),
        ({"max_offload_tokens": 70}, {}, 64),
        ({}, {"max_load_tokens": 0}, 0),
        ({}, {"kv_load_tiers": []}, 0),
    ],
)
def test_request_can_opt_out_of_stores_and_loads(cell, first, second, tokens):
    start(cell).cached_tokens(PROMPT, **first)
    assert start(cell).cached_tokens(PROMPT, **second) == tokens


@all_kinds
@pytest.mark.parametrize("held_in", ["both", "cpu pool"])
@pytest.mark.usefixtures("deletions_are_losses")
def test_evicted_chunks_return_to_the_cell_with_their_next_use(cell, kinds, held_in):
    engine = start(cell, kinds)
    engine.cached_tokens(PROMPT)
    stored = engine.counters[STORE_BLOCKS,]
    assert engine.cached_tokens(PROMPT) == 160
    for layout in engine.tier._layouts.values():
        cell.reader.open(layout).delete(engine.hashes(PROMPT, chunks(160, 48)))
    engine.cached_tokens(PROMPT, max_offload_tokens=0)
    assert engine.counters[STORE_BLOCKS,] == stored, "neither present chunks nor those of an opt-out are stored"
    if held_in == "cpu pool":
        assert engine.scheduler.reset_prefix_cache()
    assert engine.cached_tokens(PROMPT) == 160
    assert start(cell, kinds).cached_tokens(PROMPT) == 160


def test_hit_in_the_gpu_cache_is_neither_stored_again_nor_measured_as_a_prefill(cell):
    engine = start(cell, slots=10)
    for text in (PROMPT, prompt(1, 165)):  # the second evicts the first from the CPU pool
        engine.cached_tokens(text)
    with patch.object(engine.tier._prefill_rate, "computed") as computed:
        assert engine.cached_tokens(PROMPT) == 160
    assert (engine.counters[STORE_BLOCKS,], computed.call_count) == (20, 0)


@pytest.mark.parametrize("held_in", ["both", "gpu"])
def test_chunks_return_to_a_restarted_agent(cluster, tmp_path, held_in):
    (agent,) = cluster.start(program=COMMAND)
    with contextlib.closing(OffloadingEngine(make_model(tmp_path), agent.socket, DENSE, slots=10)) as engine:
        engine.cached_tokens(PROMPT)
        if held_in == "gpu":
            engine.cached_tokens(prompt(1, 165))
        connection = engine.tier._client.live
        agent.kill()
        agent.launch()
        agent.ready()
        eventually(lambda: engine.tier._client.live not in (None, connection), 60)
        assert engine.cached_tokens(PROMPT) == 160
        assert agent.open(engine.tier._layouts[0]).match(engine.hashes(PROMPT, chunks(160))).local == 10


@all_kinds
def test_random_traffic_ends_with_no_request_waiting_and_no_pin(cell, kinds):
    rng = random.Random(0)
    engine = cell.start(
        kinds, slots=16, pages=28, scheduling_policy="priority", max_num_batched_tokens=64, max_num_seqs=8
    )
    texts, names = [at_peer(cell, engine, prompt(n, 200)) for n in range(5)], []
    for number in range(80):
        text = rng.choice(texts)[: rng.randrange(200)] + prompt(f"tail {number}", rng.randrange(1, 40))
        names.append(engine.add(text, max_tokens=rng.randrange(1, 60), priority=rng.randrange(3)))
        for _ in range(rng.randrange(16)):
            engine.step()
        if rng.random() < 0.2:
            abort(engine, rng.choice(names[-5:]))
    engine.run()
    assert is_unpinned(engine)
