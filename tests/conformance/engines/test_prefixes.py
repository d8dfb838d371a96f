"""Tests that connectors tell the agent what precedes the blocks that an engine looks up or stores."""

from array import array
from types import SimpleNamespace

import pytest

from p2pkv.client import Cache
from p2pkv.connectors.link.store import LazyKeys
from p2pkv.testing.cell import wait_until
from tests.conformance.replicas.common import new_prompt
from tests.conformance.replicas.sglang import PAGE, HiCache, HiCacheTree, Linker

# isort: split
from sglang.srt.managers import cache_controller
from sglang.srt.managers.schedule_batch import Req
from sglang.srt.mem_cache.base_prefix_cache import InsertParams
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.sampling.sampling_params import SamplingParams

from p2pkv.connectors.sglang import hicache


@pytest.fixture
def sent(monkeypatch):
    """The keys and the options of each call of ``Cache.match`` and ``Cache.put_batches``."""
    calls = SimpleNamespace(match=[], put_batches=[])

    def spy(method):
        def recorded(cache, keys, *arguments, **options):
            call = SimpleNamespace(keys=keys, **options)
            if isinstance(options.get("before"), LazyKeys):
                call.before = list(call.before)
            getattr(calls, method.__name__).append(call)
            return method(cache, keys, *arguments, **options)

        monkeypatch.setattr(Cache, method.__name__, recorded)

    spy(Cache.match)
    spy(Cache.put_batches)
    return calls


@pytest.mark.parametrize("kind", [HiCacheTree, Linker])
def test_sglang_names_its_own_hit_with_default_settings(start, sent, kind):
    replica, tokens = start(kind, "a"), array("q", new_prompt(60).tokens)
    tree, slots = replica.tree, replica.allocator.alloc(60 * PAGE)
    for turn in range(3):
        own, end = 20 * turn * PAGE, 20 * (turn + 1) * PAGE
        request = Req(f"turn {turn}", "", tokens[: end + 1], SamplingParams())
        request.init_next_round_input(tree)
        if kind is HiCacheTree:
            handle, node = request.cache_request_handle, request.last_host_node
            tree.prefetch_from_storage(handle, node, tokens[own:end], tree.get_last_hash_value(node), None)
            wait_until(lambda h=handle: tree.check_hicache_events() or tree.check_prefetch_progress(h), "no lookup")
        tree.insert(InsertParams(RadixKey(tokens[:end]), slots[:end], prev_prefix_len=own))
        wait_until(lambda turn=turn: tree.check_hicache_events() or len(sent.put_batches) > turn, "no store")
    first, second, _ = (call.keys for call in sent.put_batches)
    assert [call.before for call in sent.match] == [[], first, first + second]
    assert [call.before for call in sent.put_batches] == [[], first[-1:], second[-1:]]


def test_sglang_batches_continue_each_other(start, sent, monkeypatch):
    for module in cache_controller, hicache:
        monkeypatch.setattr(module, "STORAGE_BATCH_SIZE", 4)
    replica, prompt = start(HiCache, "a"), new_prompt(10)
    assert [replica.prefill(prompt) for _ in range(2)] == [[], prompt.blocks]
    first, second, _ = (call.keys for call in sent.put_batches)
    assert [call.before for call in sent.put_batches] == [[], first[-1:], second[-1:]]
    assert [(call.before, call.more) for call in sent.match[1:]] == [([], True), (first, True), (first + second, False)]


def test_tensorrt_names_the_whole_prompt_for_every_rank(start, sent):
    from tests.conformance.replicas.trtllm import TensorRT

    request = SimpleNamespace(request_id=1, get_tokens=lambda beam: new_prompt(6).tokens)
    assert start(TensorRT, "a", ranks=2).scheduler.get_num_new_matched_tokens(request, 2 * PAGE) == (0, False)
    assert [(len(call.before), len(call.keys)) for call in sent.match] == [(2, 4), (2, 4)]


def test_lmcache_names_the_hit_of_its_faster_backends(start, sent):
    from lmcache.inprocess.v1.storage_backend.storage_manager import StorageManager

    from tests.conformance.replicas.lmcache import Remote

    (replica := start(Remote, "a")).prefill(prompt := new_prompt(6))
    backends = {"local": SimpleNamespace(batched_contains=lambda keys, pin: 2), "p2pkv": replica.backend}
    manager = SimpleNamespace(get_active_storage_backends=lambda search_range: backends.items())
    assert StorageManager.batched_contains(manager, replica.keys(prompt))[0] == 6
    whole, rest = sent.match[0], sent.match[-1]
    assert (rest.before, rest.keys) == (whole.keys[:2], whole.keys[2:])


def test_lmcache_attributes_the_lookups_of_one_rank(start, sent):
    from tests.conformance.replicas.lmcache import Remote, WholeServer

    prompt = new_prompt(6)
    for rank in range(2):
        start(Remote, "a", world=2, rank=rank).prefill(prompt)
    server = start(WholeServer, "a", world=2, rank=None)  # its lookups name all ranks
    server.store(keys := server.keys(prompt), server.chunks(len(keys)))
    assert len(server.load(keys)) == 12
    assert [(len(call.keys), call.attributed) for call in sent.match] == [(6, True), (6, False)] * 2


def test_sglang_linker_attributes_only_the_first_lookup_of_a_waiting_request(start, sent):
    replica, request = start(Linker, "a"), Req("waiting", "", array("q", new_prompt(20).tokens), SamplingParams())
    for _ in range(2):
        request.init_next_round_input(replica.tree)
    assert [call.attributed for call in sent.match] == [True, False]
