"""Makes SGLang tell the connectors which pages precede those of a lookup or a store.

SGLang looks up only the pages after its own hit, and stores a prompt in parts. Without their prefix, the agent would
evict each part as a prompt of its own. These hooks affect only the hit rate, so a missing one is a warning.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

from sglang.srt.managers.cache_controller import HiCacheController
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinkerWrapper
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

from p2pkv.connectors.link.store import log

Call = Callable[[], Any]
Arguments = dict[str, Any]


@functools.cache
def pass_prefixes_to_backend(backend: type) -> None:
    """Make HiCache fill in ``prefix_keys`` for storage backends of this class, whatever its settings."""

    def on_lookup(call: Call, given: Arguments) -> Any:
        tree = given["self"]
        if isinstance(getattr(tree.cache_controller, "storage_backend", None), backend):
            tree.hicache_storage_pass_prefix_keys = True
            # That setting is enough for stores. For a lookup, SGLang leaves out the pages of the last matched node.
            last = [given["last_hash"]] if given["last_hash"] else []
            path = _path_to(tree, given["last_host_node_id"]) if last else []
            given["prefix_keys"] = path if path[-1:] == last else last
        return call()

    def on_batches(call: Call, given: Arguments) -> Any:
        if isinstance(given["self"].storage_backend, backend) and given["operation"].prefix_keys is None:
            given["operation"].prefix_keys = []  # a controller without a tree then lists at least the earlier batches
        return call()

    for method in ("prefetch_from_storage", "query_storage_hit_length"):
        _wrap(UnifiedRadixCache, method, {"last_host_node_id", "last_hash", "prefix_keys"}, on_lookup)
    for method in ("_storage_hit_query", "_page_backup"):
        _wrap(HiCacheController, method, {"operation"}, on_batches)


@functools.cache
def pass_prefixes_to_linker(linker: type[Any]) -> None:
    """Make SGLang call ``set_prefix(page, prefix)`` on linkers of this class before each lookup and offload.

    During an offload, their ``path_slots()`` returns the GPU slots from the tree's root to the end of the node.
    """

    def on_lookup(call: Call, given: Arguments) -> Any:
        owner, tail = given["self"], call()
        if tail and given["device_hit_len"] and isinstance(owner.cache_linker, linker):
            owner.cache_linker.set_prefix(tail[0], _path_to(owner.cache, given["result"].last_device_node))
        return tail

    def on_offload(call: Call, given: Arguments) -> Any:
        owner, node = given["self"], given["node_id"]
        if not isinstance(owner.cache_linker, linker):
            return call()
        tree = owner.cache
        pages = tree.tree_core.get_hash_values(node)
        if pages:
            owner.cache_linker.set_prefix(pages[0], tree.get_prefix_hash_values(node))
        collect = tree.tree_core.collect_full_device_indices
        owner.cache_linker.path_slots = functools.partial(collect, node, tree.root_node_handle())
        try:
            return call()
        finally:
            owner.cache_linker.path_slots = None

    _wrap(UnifiedCacheLinkerWrapper, "_tail_hashes", {"result", "device_hit_len"}, on_lookup)
    _wrap(UnifiedCacheLinkerWrapper, "_offload_node", {"node_id"}, on_offload)


def _path_to(tree: Any, node: int) -> list[str]:
    """Return the keys of all pages from the root of a radix tree to the end of a node."""
    return [*tree.get_prefix_hash_values(node), *tree.tree_core.get_hash_values(node)]


def _wrap(owner: type, name: str, needs: set[str], hook: Callable[[Call, Arguments], Any]) -> None:
    """Replace a method with ``hook``, which may change the arguments before it calls the original."""
    method = getattr(owner, name, None)
    if method is None or not needs <= (signature := inspect.signature(method)).parameters.keys():
        log.warning("p2pkv: SGLang's %s.%s has changed, so prompts may lose their first pages", owner.__name__, name)
        return

    @functools.wraps(method)
    def hooked(*arguments: Any, **named: Any) -> Any:
        bound = signature.bind(*arguments, **named)
        bound.apply_defaults()
        return hook(lambda: method(*bound.args, **bound.kwargs), bound.arguments)

    setattr(owner, name, hooked)
