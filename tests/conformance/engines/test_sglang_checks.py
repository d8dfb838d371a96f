"""Neither a changed SGLang nor a fault of an older one makes a replica worse off with p2pkv."""

import inspect
import sys
from array import array

import pytest

from p2pkv.testing.cell import metric, wait_until
from tests.conformance.replicas.common import new_prompt
from tests.conformance.replicas.sglang import BEFORE_1_0, PAGE, HiCache, HiCacheTree, Linker
from tests.conformance.replicas.sglang_ranks import Req

# isort: split
from sglang.srt.mem_cache.base_prefix_cache import InsertParams
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker, UnifiedCacheLinkerWrapper
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
from sglang.srt.runtime_context import get_context
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.session.streaming_session import StreamingSession

from p2pkv.connectors.sglang import hicache, known_faults, linker, pool_groups, scheduler_hooks

MEDIA_TOKEN = 1 << 40
CHANGES = {
    "unexpected keyword": lambda patch: patch.setattr(Req, "init_next_round_input", lambda self, tree, *, new=0: 0),
    "will_lend_record": lambda patch: patch.delattr(StreamingSession, "will_lend_record"),
    "new_argument": lambda patch: patch.setattr(UnifiedCacheLinker, "load", lambda self, rid, new_argument: 0),
    "release_request": lambda patch: patch.setattr(UnifiedCacheLinkerWrapper, "release_request", lambda a, b, c: 0),
    "check_prefetch_progress": lambda patch: patch.setattr(UnifiedRadixCache, "check_prefetch_progress", lambda a: 0),
    "not callable": lambda patch: patch.setattr(pool_groups, "DevicePoolEntry", None),
    "sglang.linker": lambda patch: patch.setitem(sys.modules, linker.__name__, None),
    "new_method": lambda patch: patch.setattr(linker.P2PKVLinker, "__abstractmethods__", frozenset({"new_method"})),
}
"""Changes to SGLang, by the words with which p2pkv reports them."""


@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_sglang_serves_without_sharing_and_says_why(cell, start, computed, monkeypatch, change):
    writer = start(Linker, "a")
    prompt = computed(writer)
    monkeypatch.setattr(linker, "pass_scheduler_events", inspect.unwrap(scheduler_hooks.pass_scheduler_events))
    monkeypatch.setattr(scheduler_hooks, "_wrap", lambda *_: None)  # the writer has installed the hooks
    CHANGES[change](monkeypatch)
    changed = start(Linker, "b")
    assert change in changed.linker.problem
    assert changed.prefill(prompt) == []
    assert writer.prefill(computed(changed)) == []
    wait_until(lambda: metric(cell.b, "p2pkv_engines_not_sharing") == 1, "the agent is not told")


@pytest.mark.parametrize("kind", [HiCache] if BEFORE_1_0 else [HiCache, Linker])
@pytest.mark.parametrize("switches", [False, True], ids=["from the start", "after a switch"])
def test_a_decoder_stores_nothing_because_its_prefiller_may_have_other_weights(cell, start, computed, kind, switches):
    role = "prefill" if switches else "decode"
    decoder = start(kind, "a", disaggregation_mode=role, enable_pd_role_switch=switches)
    if switches:
        computed(decoder)
        get_context().override("test", disaggregation_mode="decode")
    decoder.prefill(received := new_prompt())
    neighbor = start(kind, "a")
    computed(neighbor)  # by then, the agent would have the earlier blocks too
    assert neighbor.prefill(received) == []


BACKEND_CHANGES = {
    "new_argument": lambda patch: patch.setattr(HiCacheStorage, "batch_get_v1", lambda self, keys, new_argument: 0),
    "sglang.hicache": lambda patch: patch.setitem(sys.modules, hicache.__name__, None),
    "new_method": lambda patch: patch.setattr(hicache.P2PKVStorage, "__abstractmethods__", frozenset({"new_method"})),
    "after the connection": lambda patch: patch.setattr(hicache, "pass_prefixes_to_backend", None),
    "in a pool": lambda patch: patch.setattr(hicache, "hicache_windows", None),
}


@pytest.mark.parametrize("change", BACKEND_CHANGES)
def test_a_changed_hicache_serves_without_sharing(cell, start, computed, monkeypatch, change):
    writer = start(HiCache, "a")
    prompt = computed(writer)
    BACKEND_CHANGES[change](monkeypatch)
    changed = start(HiCache, "b")
    assert changed.prefill(prompt) == []
    assert writer.prefill(computed(changed)) == []
    wait_until(lambda: metric(cell.b, "p2pkv_engines_not_sharing") == 1, "the agent is not told")


def hit_tokens(replica, tokens):
    """Return how many of a prompt's tokens the replica has, or could load."""
    tree = replica.tree
    request = Req("request", "", tokens, SamplingParams())
    request.init_next_round_input(tree)
    if isinstance(replica, Linker):
        return request.prefix_len + request.host_hit_length
    handle, node, own = request.cache_request_handle, request.last_host_node, request.prefix_len
    last_hash = tree.get_last_hash_value(node)
    tree.prefetch_from_storage(
        handle, node, tokens[own:-1], last_hash, None, matched_prefix_tokens=tokens[:own], cache_salt=request.cache_salt
    )
    wait_until(lambda: tree.check_hicache_events() or tree.check_prefetch_progress(handle), "no lookup")
    request.init_next_round_input(tree)
    return request.prefix_len + request.host_hit_length


@pytest.mark.parametrize("kind", [Linker, HiCacheTree])
@pytest.mark.parametrize("own_pages", [0, 24], ids=["media in the hit", "media before the hit"])
def test_an_sglang_that_confuses_media_loads_only_the_text_before_them(cell, start, monkeypatch, kind, own_pages):
    monkeypatch.setattr(known_faults, "MEDIA_PAGES_MAX", 0)  # so that all pages are stored
    pages, text_pages = 48, 20
    tokens = array("q", new_prompt(pages).tokens)
    tokens[text_pages * PAGE + 1] = MEDIA_TOKEN
    writer, reader = start(kind, "a"), start(kind, "b")
    salt = Req("request", "", tokens, SamplingParams()).cache_salt  # SGLang 1.0 derives one from the media
    for replica, count in (writer, pages), (reader, own_pages):
        if count:
            tree = replica.tree
            key = RadixKey(tokens[: count * PAGE], cache_salt=salt)
            tree.insert(InsertParams(key, replica.allocator.alloc(count * PAGE)))
            wait_until(lambda tree=tree: tree.check_hicache_events() or not is_storing(tree), "no store")
    cell.wait_for_gossip()
    expected_pages = max(text_pages, own_pages) if BEFORE_1_0 else pages
    assert hit_tokens(reader, tokens) == expected_pages * PAGE


@pytest.mark.skipif(not BEFORE_1_0, reason="SGLang 1.0 has fixed it")
@pytest.mark.parametrize("kind", [Linker, HiCacheTree])
def test_an_sglang_that_confuses_media_stores_only_the_text_before_them_and_says_so(cell, start, kind):
    tokens = array("q", new_prompt(12).tokens)
    tokens[5 * PAGE + 1] = MEDIA_TOKEN
    blocks_before = metric(cell.a, "p2pkv_blocks")
    replica = start(kind, "a")
    tree = replica.tree
    for pages in (8, 12):  # the second node has no media itself
        tree.insert(InsertParams(RadixKey(tokens[: pages * PAGE]), replica.allocator.alloc(pages * PAGE)))
        wait_until(lambda: tree.check_hicache_events() or not is_storing(tree), "no store")
    assert metric(cell.a, "p2pkv_blocks") - blocks_before == 5
    wait_until(lambda: metric(cell.a, "p2pkv_engines_not_sharing") == 1, "the agent is not told")


def is_storing(tree):
    return tree.linker.pending_offloads if tree.linker else tree.ongoing_write_through or tree.ongoing_backup
