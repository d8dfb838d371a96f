"""Computes the prefix index keys of a prompt's KV blocks for SGLang, LMCache and TensorRT-LLM. This module performs no
I/O.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from p2pkv.errors import InvalidArgument
from p2pkv.index.engine_keys import (
    EngineKeys,
    in_namespace,
    lmcache_hashes,
    lmcache_server_hashes,
    sglang_hashes,
    trtllm_hashes,
)
from p2pkv.index.key_recipe import (
    LMCACHE,
    LMCACHE_SERVER,
    SGLANG,
    SGLANG_BIGRAMS,
    SGLANG_TOKENS,
    KeyRecipe,
    lmcache_salt_tags,
)
from p2pkv.index.vllm_hashes import TOKEN_BYTES, LoraAdapter
from p2pkv.query.kv_groups import Groups, LayoutView, PromptKeys, namespace_of
from p2pkv.query.shards import in_order
from p2pkv.query.types import PromptQuery
from p2pkv.types import Layout

BLOCKS_MAX: Final = 1 << 16
"""Maximum number of blocks that are hashed per prompt. This bounds the cost of a query at SGLang's default page size of
one token.
"""
RECIPES_MAX: Final = 8
"""Maximum number of distinct hashing configurations (key recipes) among the engines that share a KV cache. The limit
bounds the cost of a query, which hashes its prompt once per configuration.
"""
RANKS_MAX: Final = 255
"""Maximum number of worker ranks for which LMCache keys are computed. LMCache's server stores a rank in 8 bits."""

_KV_POOL, _MAMBA_POOL, _WINDOW_POOL = range(3)
"""The KV cache group numbers of SGLang's memory pools. Each number is the pool's position in SGLang's ``PoolName``
enum.
"""
_ONE_ARRANGEMENT: Final = ({"layer-major", "layer_first"}, {"layer-major", "page_first_direct"})
"""Arrangements that occur in one engine: HiCache's plain pools are layer-major in both of these memory layouts."""
_USE_HASHES: Final = "Query with the engine's own block hashes."


def is_sglang(layout: Layout) -> bool:
    """Return whether a KV cache layout was published by p2pkv's SGLang connector."""
    return layout.engine == "sglang" and layout.engine_format.startswith("sglang-")


def has_engine_keys(layout: Layout) -> bool:
    """Return whether a KV cache layout belongs to SGLang, LMCache or TensorRT-LLM. The block keys of these engines are
    computed by :class:`EnginePrompts`.
    """
    return is_sglang(layout) or layout.engine.startswith("lmcache/") or _is_trtllm(layout)


def _is_trtllm(layout: Layout) -> bool:
    return layout.engine == "tensorrt-llm" and bool(layout.engine_format)


def sglang_fields(layout: Layout) -> tuple[object, ...]:
    """Return the values that are identical for all pools and ranks of one SGLang engine."""
    version, _, rest = layout.engine_format.partition("/")
    return layout.revision, layout.tenant, version, rest.rpartition("/")[2]


def sglang_caches(layouts: Iterable[Layout]) -> Iterator[Groups]:
    """Group one node's SGLang KV cache layouts by engine."""
    engines: dict[tuple[object, ...], list[Layout]] = {}
    for layout in layouts:
        engines.setdefault(sglang_fields(layout), []).append(layout)
    for pools in engines.values():
        main = _main_pool(pools)
        if main is None:
            yield from ((pool,) for pool in pools)
            continue
        leads = _variants(pools, main.group)
        mains = [ranks[0] for ranks in leads]
        for ranks in leads:
            others = [pool for pool in pools if pool.group != main.group and _may_belong(pool, ranks[0], mains)]
            groups = [[ranks], *(_variants(others, group) for group in {pool.group for pool in others})]
            # Engines can share their main pool and differ in another one. Each of them gets a cache.
            for number in range(max(map(len, groups))):
                yield in_order(pool for variants in groups for pool in variants[number % len(variants)])


def _main_pool(pools: Iterable[Layout]) -> Layout | None:
    """Return the first pool that has a page for every page of a prompt.

    DeepSeek-V4's ``KV`` pool holds no data and has no layout, so one of its compressed pools stands for it.
    """
    paged = (pool for pool in pools if pool.group == _KV_POOL or (pool.group > _WINDOW_POOL and not pool.window_tokens))
    return min(paged, key=lambda pool: (pool.group, pool.rank), default=None)


def _variants(pools: Iterable[Layout], group: int) -> list[list[Layout]]:
    """Split the pools of one KV cache group by block format. A variant has at most one pool per rank."""
    variants: dict[tuple[object, ...], list[Layout]] = {}
    seen = Counter[tuple[object, ...]]()
    of_group = (pool for pool in pools if pool.group == group)
    # The order is the same on every node.
    for pool in sorted(of_group, key=lambda pool: (pool.engine_format, pool.order, pool.window_tokens)):
        kind = pool.engine_format, pool.kv_dtype, pool.block_tokens, pool.window_tokens, _arrangement(pool)
        seen[kind, pool.rank] += 1
        variants.setdefault((kind, seen[kind, pool.rank]), []).append(pool)
    return list(variants.values())


def _may_belong(pool: Layout, lead: Layout, mains: Sequence[Layout]) -> bool:
    """Return whether a pool can be in the engine whose main pool is ``lead``. ``mains`` has those of all engines."""
    per_rank_pages = {(main.block_bytes, main.order) for main in mains if main.engine_format == pool.engine_format}

    def fit(main: Layout) -> tuple[bool, bool]:
        # The format names the parallelism. It differs within an engine whose equal ranks share the main pool, which
        # then has the pages of an engine that keeps each rank's copy.
        arrangements = {_arrangement(main), _arrangement(pool)}
        is_shared_by_ranks = main.world < pool.world and (main.block_bytes, main.order) in per_rank_pages
        fits_parallelism = main.engine_format == pool.engine_format or is_shared_by_ranks
        return len(arrangements) == 1 or arrangements in _ONE_ARRANGEMENT, fits_parallelism

    return fit(lead) == max(map(fit, mains))


def _arrangement(pool: Layout) -> str:
    """Return the part of an SGLang pool's ``order`` that is equal in all pipeline stages."""
    match pool.order.split("/"):
        case ["layer-major", *_]:
            return "layer-major"
        case [_pool_class, hicache_layout, _shapes, _first_layer]:
            return hicache_layout
        case _:
            return "linker"


def matched_groups(groups: Groups) -> Groups:
    """Return the KV cache groups that must be checked to determine a node's cached prefix length.

    For engines other than SGLang, all groups are returned.

    For SGLang, each group is a memory pool, and all pools use the page keys of the main KV pool. The main KV pool is
    returned first, followed by the recurrent-state and sliding-window pools. The connectors of p2pkv 1.4.0 and
    earlier publish no window size, so their pools are only required to hold the last page of the prefix. All other
    pools are omitted, because they are stored and evicted together with one of these.
    """
    lead = _main_pool(groups) if is_sglang(groups[0]) else None
    if lead is None:
        return groups
    ranks = [pool for pool in groups if pool.group == lead.group]
    trailing = [pool for pool in groups if pool.group in (_MAMBA_POOL, _WINDOW_POOL)]
    return (*ranks, *(LayoutView.of(pool, lead.block_tokens, pool.window_tokens or 1) for pool in trailing))


class _Chain(NamedTuple):
    recipe: KeyRecipe
    adapter: LoraAdapter | None = None
    content: str = ""
    rank: int = 0


class EnginePrompts:
    """Computes the prefix index keys of a request's prompt for SGLang, LMCache and TensorRT-LLM. The prompt's hashes
    are reused across KV caches with the same hashing settings.

    Args:
        adapters: a callback that takes a KV cache and returns the LoRA adapters that the request may refer to, each
            with a content digest. It returns ``[(None, "")]`` if the request uses no adapter.
    """

    def __init__(
        self, tokens: bytes, query: PromptQuery, adapters: Callable[[Groups], Sequence[tuple[LoraAdapter | None, str]]]
    ) -> None:
        self._tokens, self._query, self._adapters = tokens, query, adapters
        self._chains: dict[_Chain, EngineKeys] = {}

    def of(self, groups: Groups, recipes: Sequence[KeyRecipe]) -> list[PromptKeys]:
        """Return the prompt's prefix index keys for one KV cache. The result has an entry for each hashing
        configuration that the cache's engines use.

        Raises:
            InvalidArgument: the keys cannot be computed for this cache.
        """
        lead = groups[0]
        if _is_trtllm(lead):
            return [self._trtllm(groups)]
        usable = [recipe for recipe in recipes if not recipe.problem]
        if recipes and not usable:
            raise InvalidArgument(recipes[0].problem, hint=_USE_HASHES)
        if is_sglang(lead):
            return self._sglang(groups, usable)
        if not usable:
            raise InvalidArgument(
                "cannot compute LMCache's keys: the connector has not published how LMCache hashes tokens",
                hint="Upgrade p2pkv in the environment of LMCache.",
            )
        if len(usable) > RECIPES_MAX:
            raise InvalidArgument(
                f"the engines of this cache derive block keys in {len(usable)} different ways",
                hint="Start them with the same model path, hash algorithm and PYTHONHASHSEED.",
            )
        return [self._lmcache(lead, recipe) for recipe in usable]

    def _sglang(self, groups: Groups, recipes: Sequence[KeyRecipe]) -> list[PromptKeys]:
        lead = _main_pool(groups)
        if lead is None:
            raise InvalidArgument(
                "SGLang's page size is unknown, because only windows or states are cached", hint=_USE_HASHES
            )
        # The connector of p2pkv 1.0.0 publishes no recipe, so its engines may use either algorithm.
        published = {recipe.algorithm for recipe in recipes}
        algorithms = [name for name in (SGLANG_TOKENS, SGLANG_BIGRAMS) if name in published or not published]
        if any(pool.group == _MAMBA_POOL for pool in groups):  # SGLang then hashes tokens even with EAGLE
            algorithms = [SGLANG_TOKENS]
        if not algorithms:
            raise InvalidArgument("the engine's hash algorithm is unknown", hint="Upgrade the agents and routers.")
        matched = matched_groups(groups)
        chains = [
            self._hashes(_Chain(KeyRecipe(SGLANG, "", lead.block_tokens, algorithm), adapter, content))
            for adapter, content in self._adapters(groups)
            for algorithm in algorithms
        ]
        return [
            PromptKeys(
                matched,
                _keys(matched, chain),
                functools.partial(_in_pools, groups, chain),
                hashes=functools.partial(_full_keys, groups, chain),
            )
            for chain in chains
        ]

    def _lmcache(self, layout: Layout, recipe: KeyRecipe) -> PromptKeys:
        def ranks() -> Iterator[EngineKeys]:  # they share a namespace and differ in their keys
            return (self._hashes(_Chain(recipe, rank=rank)) for rank in range(min(recipe.world, RANKS_MAX)))

        # LMCache's server may negotiate another chunk size than the one in the adapter's options.
        same = recipe.block_tokens == layout.block_tokens
        groups = (layout if same else LayoutView.of(layout, recipe.block_tokens),)
        return PromptKeys(
            groups,
            _keys(groups, self._hashes(_Chain(recipe))),
            lambda: ((layout, in_namespace(each.packed, namespace_of(layout))) for each in ranks()),
            hashes=lambda: ((layout, each.full()) for each in ranks()),
        )

    def _trtllm(self, ranks: Groups) -> PromptKeys:
        if self._query.cache_salt or self._query.lora_name:
            raise InvalidArgument(
                "TensorRT-LLM's keys cannot be computed for a request with a cache salt or adapter", hint=_USE_HASHES
            )
        hashes = trtllm_hashes(ranks[0].block_tokens, self._bounded(ranks[0].block_tokens))
        return PromptKeys(ranks, _keys(ranks, hashes), hashes=functools.partial(_full_keys, ranks, hashes))

    def _hashes(self, chain: _Chain) -> EngineKeys:
        if chain not in self._chains:
            recipe, query = chain.recipe, self._query
            if recipe.block_tokens < 1:
                raise InvalidArgument("the cache's block size is less than one token")
            tokens, salt = self._bounded(recipe.block_tokens), query.cache_salt or ""
            if recipe.scheme == SGLANG:
                extra_key = query.extra_key or ""
                hashes = sglang_hashes(
                    recipe, tokens, extra_key=extra_key, cache_salt=salt, lora=chain.adapter, content=chain.content
                )
            elif recipe.scheme == LMCACHE:
                tags = {**(query.lmcache_tags or {}), **lmcache_salt_tags(salt)}
                hashes = lmcache_hashes(recipe, tokens, tags=tags, rank=chain.rank)
            elif recipe.scheme == LMCACHE_SERVER:
                hashes = lmcache_server_hashes(recipe, tokens, cache_salt=salt, rank=chain.rank)
            else:
                raise InvalidArgument("the engine's key format is unknown", hint="Upgrade the agents and routers.")
            self._chains[chain] = hashes
        return self._chains[chain]

    def _bounded(self, block_tokens: int) -> bytes:
        return self._tokens[: BLOCKS_MAX * block_tokens * TOKEN_BYTES]


def _keys(groups: Groups, hashes: EngineKeys) -> tuple[bytes, ...]:
    return tuple(in_namespace(hashes.packed, namespace_of(layout)) for layout in groups)


def _full_keys(groups: Groups, hashes: EngineKeys) -> Iterable[tuple[Layout, list[bytes]]]:
    keys = hashes.full()
    return [(layout, keys) for layout in groups]


def _in_pools(pools: Groups, hashes: EngineKeys) -> Iterable[tuple[Layout, bytes]]:
    return zip(pools, _keys(pools, hashes), strict=True)
