"""Deletions in SGLang's own radix tree. ``test_sglang_deletions.py`` runs them through real servers."""

from array import array
from types import SimpleNamespace

import pytest

from p2pkv.connectors.link.deletions import DeletedBlocks
from p2pkv.connectors.sglang.deletions import TreeDeletions, _block_keys
from p2pkv.connectors.sglang.pools import keys_of
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.testing.cell import wait_until
from tests.conformance.replicas.sglang import PAGE, HiCache, InsertParams, Linker, MatchPrefixParams, RadixKey
from tests.conformance.replicas.sglang_ranks import Req

# isort: split
from sglang.srt.sampling.sampling_params import SamplingParams

SECRET, OTHER = (list(range(first, first + 4 * PAGE)) for first in (1, 1_000))


class Engine:
    """A tree, and what its scheduler does with it."""

    def __init__(self, replica):
        self.replica = replica
        self.tree_cache = replica.tree
        self.waiting_queue = []
        self.deletions = replica.linker._cell.deletions

    def queue(self, tokens):
        request = Req("request", "", array("q", tokens), SamplingParams())
        self.deletions.on_queued(self, request)
        return request

    def cache(self, tokens):
        tree = self.tree_cache
        tree.insert(InsertParams(RadixKey(array("q", tokens)), self.replica.allocator.alloc(len(tokens))))
        wait_until(lambda: tree.check_hicache_events() or not tree.linker.pending_offloads, "an offload does not end")

    def match(self, tokens):
        return self.tree_cache.match_prefix(MatchPrefixParams(RadixKey(array("q", tokens))))

    def delete(self, deleted):
        self.deletions._pending.add(deleted)
        self.deletions.on_order(self, self.deletions.take_order())
        self.deletions.advance(self)

    @property
    def cached_tokens(self):
        return self.tree_cache.evictable_size() + self.tree_cache.protected_size()


@pytest.mark.parametrize("by_key", [False, True], ids=["everything", "one prompt"])
def test_deletion_waits_for_the_request_that_locks_its_blocks(start, by_key):
    engine = Engine(start(Linker, "a"))
    tree, deletions = engine.tree_cache, engine.deletions
    running = engine.queue(SECRET)
    for tokens in SECRET, OTHER:
        engine.cache(tokens)
    node = engine.match(SECRET).last_device_node
    lock = tree.inc_lock_ref(node)
    running.kv = SimpleNamespace(holds_kv=True)
    keys = keys_of([*tree.get_prefix_hash_values(node), *tree.tree_core.get_hash_values(node)])
    layout = engine.replica.linker._cell.layouts["kv"]
    by_namespace = {layout.namespace: frozenset(unpack_keys(index_keys(layout.namespace, keys)))}

    engine.delete(DeletedBlocks(keys=by_namespace) if by_key else DeletedBlocks(everything=True))
    assert engine.cached_tokens == len(SECRET)
    repeated, unrelated = engine.queue(SECRET), engine.queue(OTHER)
    assert (bool(repeated.cache_salt), bool(unrelated.cache_salt)) == (True, not by_key)
    assert deletions.withholds(keys)

    tree.dec_lock_ref(node, lock.to_dec_params())
    running.kv.holds_kv = False
    deletions.advance(engine)
    assert (engine.cached_tokens, engine.queue(SECRET).cache_salt) == (0, None)
    assert not deletions.withholds(keys) and deletions.withholds(_block_keys(tree, repeated))


def test_all_ranks_stop_storing_until_the_first_has_caught_up_with_a_new_agent(start, cell):
    engine = Engine(start(Linker, "a"))
    first = engine.deletions
    other = TreeDeletions(None, "another rank", list)

    def broadcast():
        order = first.take_order()
        if order is not None:
            for rank in first, other:
                rank.on_order(engine, order)
        return first.is_behind, other.is_behind

    wait_until(lambda: broadcast() == (False, False) and first._watch._position, "the first rank has no agent")
    with cell.killed(cell.a):
        wait_until(lambda: broadcast() == (True, True), "a rank still stores")
    wait_until(lambda: broadcast() == (False, False), "a rank does not store again")


@pytest.mark.parametrize("kind", [HiCache, Linker])
@pytest.mark.parametrize("cause", ["deleted", "behind"])
def test_blocks_that_may_have_been_deleted_are_not_stored(start, computed, kind, cause):
    writer = start(kind, "a")
    pools = writer.linker._cell if kind is Linker else writer.controller.storage_backend._pools
    stored = computed(writer)
    if cause == "deleted":
        pools.deletions._pending.add(DeletedBlocks(everything=True))
    else:
        pools.deletions._watch.is_behind = True
    withheld = computed(writer)
    reader = start(kind, "b")
    assert reader.prefill(stored) and not reader.prefill(withheld)
