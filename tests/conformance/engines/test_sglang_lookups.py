"""The linker's background lookups, under SGLang's radix tree and in the order in which its scheduler calls it."""

import random
import threading
import uuid
from array import array
from unittest.mock import MagicMock

import pytest

from p2pkv.client import Hold
from p2pkv.client.connection import Connection
from p2pkv.errors import ConfigError
from p2pkv.testing.cell import metric, wait_until
from p2pkv.types import Status
from tests.conformance.replicas import sglang_ranks
from tests.conformance.replicas.common import new_prompt
from tests.conformance.replicas.sglang import BEFORE_1_0, PAGE, Linker
from tests.conformance.replicas.sglang_queue import Queue, run_random_queue
from tests.conformance.replicas.sglang_ranks import Rank, Replica
from tests.conformance.replicas.tensors import fill, model_folder

# isort: split
from sglang.srt.mem_cache.base_prefix_cache import InsertParams
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.utils import get_storage_hash_str

from p2pkv.connectors.sglang import lookups, offloads, pin_budget, pools

if BEFORE_1_0:
    from sglang.srt.managers.schedule_policy import PrefillAdder
else:
    from sglang.srt.managers.scheduler_components.prefill_admission import PrefillAdder


@pytest.fixture
def one_at_a_time(monkeypatch):
    monkeypatch.setattr(pin_budget, "ARENA_SHARE", 1 << 40)


@pytest.fixture
def writer(start):
    return start(Linker, "a")


@pytest.fixture
def reader(start, one_at_a_time):
    return start(Linker, "b")


def wait_until_unpinned(agent):
    wait_until(lambda: metric(agent, "p2pkv_leases") == 0, "blocks stay pinned")


def delay_holds(replica, monkeypatch, may_end):
    """Make fetches wait for an event. Return the list of their keys."""
    store, holds = replica.linker._cell.store, []
    hold = store.hold

    def delayed(layout, keys):
        holds.append(keys)
        may_end.wait(60)
        return hold(layout, keys)

    monkeypatch.setattr(store, "hold", delayed)
    return holds


def test_the_scheduler_thread_never_talks_to_the_agent(writer, reader, computed, monkeypatch):
    prompt = computed(writer)
    threads = set()
    for name in ("send", "receive", "release"):
        method = getattr(Connection, name)

        def recorded(*arguments, method=method, **named):
            threads.add(threading.current_thread())
            return method(*arguments, **named)

        monkeypatch.setattr(Connection, name, recorded)
    queue = Queue(reader.tree)
    aborted = queue.add(prompt.tokens)
    queue.wait_for(aborted)
    queue.abort(aborted)
    request = queue.add(prompt.tokens)
    queue.wait_for(request)
    assert queue.admit(request) == 6 * PAGE
    assert threads
    assert threading.current_thread() not in threads


def test_a_miss_passes_a_request_that_waits_for_a_hung_peer(cell, writer, reader, computed):
    prompt, queue = computed(writer), Queue(reader.tree)
    with cell.stopped(cell.a):
        hit, miss = queue.add(prompt.tokens), queue.add(new_prompt().tokens)
        assert queue.wait_for(miss) == [miss]
        assert queue.admit(miss) == 0
    queue.wait_for(hit)


def test_a_hit_waits_for_the_budget_and_is_not_lost(writer, reader, computed):
    prompts, queue = [computed(writer) for _ in range(3)], Queue(reader.tree)
    requests = [queue.add(prompt.tokens) for prompt in prompts]
    miss = queue.add(new_prompt().tokens)
    queue.wait_for(miss)
    for request in requests:
        assert queue.wait_for(request) == [request, miss]
        assert queue.admit(request) == 6 * PAGE


def test_a_request_that_the_scheduler_prefers_takes_the_budget(writer, reader, computed):
    prompts, queue = [computed(writer) for _ in range(2)], Queue(reader.tree)
    early = queue.add(prompts[0].tokens)
    queue.wait_for(early)
    urgent = queue.add(prompts[1].tokens)
    queue.waiting.reverse()
    for request in (urgent, early):
        assert queue.wait_for(request) == [request]
        assert queue.admit(request) == 6 * PAGE


def test_a_changing_order_cancels_no_running_fetch(writer, reader, computed, monkeypatch):
    prompts, queue = [computed(writer) for _ in range(2)], Queue(reader.tree)
    may_end = threading.Event()
    holds = delay_holds(reader, monkeypatch, may_end)
    requests = [queue.add(prompt.tokens) for prompt in prompts]
    miss = queue.add(new_prompt().tokens)
    queue.wait_for(miss)
    for _ in range(20):
        queue.waiting.reverse()
        queue.step()
    may_end.set()
    queue.waiting[:] = requests
    queue.wait_for(requests[0])
    assert len(holds) == 1


def test_requests_do_not_wait_for_a_series_of_timeouts(writer, reader, computed, monkeypatch):
    prompts, queue = [computed(writer) for _ in range(5)], Queue(reader.tree)
    may_end, timeouts = threading.Event(), []

    def time_out(layout, keys):
        may_end.wait(60)
        timeouts.append(keys)
        return Hold(len(keys), Status.TIMEOUT)

    monkeypatch.setattr(reader.linker._cell.store, "hold", time_out)
    requests = [queue.add(prompt.tokens) for prompt in prompts]
    wait_until(lambda: queue.step() or len(reader.linker.lookups._deferred) == 4, "the budget defers no request")
    may_end.set()
    wait_until(lambda: queue.step() == requests, "the requests are never admitted")
    assert len(timeouts) == lookups.TIMEOUT_ROUNDS_MAX


def test_a_streaming_session_keeps_its_pages_while_its_turn_is_queued(reader, monkeypatch):
    monkeypatch.setattr(reader.tree.session, "will_lend_record", lambda request: True)
    monkeypatch.setattr(reader.tree, "match_prefix", None)
    queue = Queue(reader.tree)
    request = queue.add(new_prompt().tokens)
    assert queue.step() == [request]


def test_a_slow_repeated_lookup_gives_up_its_place(cell, writer, reader, monkeypatch):
    prompt, queue = new_prompt(70), Queue(reader.tree)
    first, second = queue.add(prompt.tokens), queue.add(new_prompt().tokens)
    wait_until(lambda: queue.step() == [first, second], "the misses are not ready")
    writer.prefill(prompt)
    cell.wait_for_gossip()
    may_end = threading.Event()
    delay_holds(reader, monkeypatch, may_end)
    monkeypatch.setattr(lookups, "STALE_S", 0)
    assert queue.step() == []
    assert queue.wait_for(second) == [second]
    may_end.set()


def test_the_scheduler_neither_walks_a_long_queue_nor_preempts_for_a_waiting_request(cell, reader, monkeypatch):
    monkeypatch.setattr(lookups, "SKIPPED_MAX", 2)
    queue = Queue(reader.tree)
    adder = MagicMock(tree_cache=reader.tree)
    with cell.stopped(cell.b):
        requests = [queue.add(new_prompt().tokens) for _ in range(2)]
        assert PrefillAdder.preempt_to_schedule(adder, requests[0]) is False
        queue.step()
        assert reader.linker.lookups.ends_walk
    queue.wait_for(requests[1])
    assert not reader.linker.lookups.ends_walk


def test_diffusion_models_are_rejected(start):
    with pytest.raises(ConfigError, match="--dllm-algorithm"):
        start(Linker, "a", dllm_algorithm="LowConfidence")


@pytest.mark.skipif(not BEFORE_1_0, reason="decoders of SGLang 1.0 collect their offloads")
def test_a_decoder_that_would_never_free_its_pages_is_rejected(start):
    with pytest.raises(ConfigError, match="decoders"):
        start(Linker, "a", disaggregation_mode="decode")


def test_pages_that_the_gpu_evicts_meanwhile_are_fetched_and_the_request_keeps_its_place(writer, reader, computed):
    prompt, queue = computed(writer), Queue(reader.tree)
    queue.admit(queue.wait_for(queue.add(prompt.tokens[: 4 * PAGE + 1]))[0])
    slots = reader.allocator.alloc(4 * PAGE)
    reader.tree.insert(InsertParams(RadixKey(array("q", prompt.tokens[: 4 * PAGE])), slots))
    first, second = queue.add(prompt.tokens), queue.add(new_prompt().tokens)
    wait_until(lambda: queue.step() == [first, second] and not reader.tree.linker.pending_offloads, "not ready")
    assert first.prefix_len == 4 * PAGE
    queue.evict(4 * PAGE)
    assert queue.step() == []
    queue.wait_for(first)
    assert queue.admit(first) == 6 * PAGE


def test_an_offload_stores_the_earlier_pages_that_the_cell_has_lost(cell, writer, reader, monkeypatch):
    monkeypatch.setattr(offloads, "PREFIX_CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(offloads, "RESTORE_PAUSE_RATIO", 1e9)
    prompt = new_prompt()
    slots = writer.allocator.alloc(6 * PAGE).view(-1, PAGE).flip(0).flatten()
    for at, block in zip(slots[::PAGE], prompt.blocks, strict=True):
        fill(block, *writer._page(at))

    def insert(start, end):
        key = RadixKey(array("q", prompt.tokens[: end * PAGE]))
        writer.tree.insert(InsertParams(key, slots[: end * PAGE], prev_prefix_len=start * PAGE))
        wait_until(lambda: writer.tree.check_hicache_events() or not writer.tree.linker.pending_offloads, "no offload")
        return pools.keys_of(get_storage_hash_str(key, None, page_size=PAGE))

    cell_pools = writer.linker._cell
    keys = insert(0, 4)
    cell_pools.store.delete(cell_pools.layouts["kv"], [keys[0], keys[2]])
    insert(4, 5)
    cell.wait_for_gossip()
    assert reader.prefill(prompt) == list(prompt.blocks[:5])

    cell_pools.store.delete(cell_pools.layouts["kv"], keys[:1])
    insert(5, 6)
    assert cell_pools.store.locate(cell_pools.layouts["kv"], keys[:1]) == [None], "restores do not pause"


def test_a_waiting_miss_finds_what_a_peer_has_computed_since(cell, writer, reader, monkeypatch):
    prompt, queue = new_prompt(70), Queue(reader.tree)
    request = queue.add(prompt.tokens)
    queue.wait_for(request)
    writer.prefill(prompt)
    cell.wait_for_gossip()
    monkeypatch.setattr(lookups, "STALE_S", 0)
    queue.wait_for(request)
    assert queue.admit(request) == 70 * PAGE


@pytest.mark.parametrize("end", ["abort", "flush", "expiry"])
def test_blocks_are_unpinned_if_their_request_is_not_admitted(cell, writer, reader, computed, monkeypatch, end):
    prompt, queue = computed(writer), Queue(reader.tree)
    request = queue.add(prompt.tokens)
    queue.wait_for(request)
    assert metric(cell.b, "p2pkv_leases")
    if end == "abort":
        queue.abort(request)
    elif end == "flush":
        reader.tree.reset()
    else:
        monkeypatch.setattr(lookups, "PIN_TTL_S", 0)
        reader.tree.check_hicache_events()
        monkeypatch.undo()
    wait_until_unpinned(cell.b)
    if end != "abort":
        queue.wait_for(request)
        assert queue.admit(request) == 6 * PAGE


def test_pinned_blocks_are_not_loaded_after_a_weight_update(writer, reader, computed):
    prompt, queue = computed(writer), Queue(reader.tree)
    request = queue.add(prompt.tokens)
    queue.wait_for(request)
    pools._on_weights_changed("the weights were updated")
    assert queue.admit(request) == 0


def test_an_error_in_a_lookup_is_a_miss(writer, reader, computed, monkeypatch):
    prompt, queue = computed(writer), Queue(reader.tree)
    monkeypatch.setattr(reader.linker._cell.store, "hold", None)
    request = queue.add(prompt.tokens)
    queue.wait_for(request)
    assert queue.admit(request) == 0


@pytest.mark.skipif(BEFORE_1_0, reason="does not depend on the version")
@pytest.mark.timeout(300)
def test_ranks_with_random_delays_and_failures_admit_the_same_requests(cell, tmp_path):
    page = sglang_ranks.PAGE
    folder, replicas = model_folder(uuid.uuid4().hex, "1"), []
    prompts = [random.Random(seed).choices(range(2, 1000), k=4 * page + 1) for seed in range(4)]
    try:
        for nodes in ("ab", "ba"):
            options = [{"socket": getattr(cell, node).socket, "deadline_ms": 20_000} for node in nodes]
            replicas.append(Replica(tmp_path / nodes, "linker", "mha+mamba", folder, options, 1))
        for prompt in prompts[:3]:
            replicas[0].call(Rank.compute, prompt, [2 * page, 4 * page])
        cell.wait_for_gossip()
        first, second = replicas[1].call(run_random_queue, prompts)
    finally:
        for replica in replicas:
            replica.close()
    assert first == second
    assert {cached for _, _, cached in first} == {0, 2 * page, 4 * page}
