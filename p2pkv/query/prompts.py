"""Resolves a prompt query: finds the KV caches of the queried model, and computes the prompt's index keys for each
cache.

A cache whose keys cannot be computed is skipped, and a note in the response names that cache. If all caches are
skipped, the query is rejected with an error that gives the cause.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple, Protocol

from p2pkv.errors import InvalidArgument
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.adapter_keys import contents_of, is_adapter_version, mask_of, masked
from p2pkv.index.hashing import parse_hashes, salted
from p2pkv.index.key_recipe import KeyRecipe, decode_recipe, is_recipe, reference_to
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.vllm_hashes import TOKEN_BYTES, LoraAdapter, PackedHashes, VllmHasher, packed_index_keys
from p2pkv.query.engine_prompts import (
    BLOCKS_MAX,
    EnginePrompts,
    has_engine_keys,
    is_sglang,
    matched_groups,
    sglang_caches,
    sglang_fields,
)
from p2pkv.query.kv_groups import Groups as Groups
from p2pkv.query.kv_groups import PromptKeys as PromptKeys
from p2pkv.query.kv_groups import common_fields, every, hits_inside_blocks, is_one_engine, leading, namespace_of
from p2pkv.query.shards import in_order, join_shards
from p2pkv.query.types import PromptQuery
from p2pkv.types import DEFAULT_TENANT, VLLM_ALGORITHMS, Layout

MODELS_LISTED_MAX: Final = 8


class CacheWithRecipes(Groups):
    """The layouts of one KV cache, one per KV cache group, together with the hashing configurations (key recipes) that
    the cache's engines have published.
    """

    recipes: tuple[KeyRecipe, ...] = ()
    adapter_versions: Sequence[Layout] = ()


class ResolvedQuery(NamedTuple):
    """A resolved query: the prompt's keys in every matching cache, and notes to return with the response."""

    prompts: list[PromptKeys]
    notes: list[str]


Layouts = Sequence[Sequence[Layout]]
"""A list of sets of KV cache layouts, where each set comes from a single node. The layouts of one engine's KV cache
groups are always in the same set.
"""


class HasLayouts(Protocol):
    """A KV block store that can list the KV cache layouts of its blocks."""

    def layouts(self) -> list[Layout]: ...


class KnownLayouts:
    """Tracks the KV cache layouts of this node and of all live peers.

    The peers' layouts are cached until the membership changes, because a cluster can have a thousand peers and a router
    needs the layouts for every request. Methods must be called on the event loop's thread, but any thread may read
    their results.
    """

    def __init__(self, store: HasLayouts, network: PeerNetwork) -> None:
        self._store = store
        self._network = network
        self._changes = -1
        self._peers: list[tuple[Layout, ...]] = []

    def current(self) -> Layouts:
        """Return the sets of KV cache layouts on this node and its live peers. Identical sets from different peers are
        listed once.
        """
        if self._changes != self._network.changes:
            self._changes = self._network.changes
            per_peer = _deduplicate(peer.card.layouts for peer in self._network.peers() if peer.alive)
            self._peers = _deduplicate(part for layouts in per_peer for part in _by_cache(layouts))
        return [self._store.layouts(), *self._peers]


def _deduplicate(sets: Iterable[Sequence[Layout]]) -> list[tuple[Layout, ...]]:
    """Remove duplicates from a list of sets of KV cache layouts. The order within a set is ignored, because each node
    lists its layouts by most recent use.
    """
    return list({frozenset(layouts): tuple(layouts) for layouts in sets}.values())


def _by_cache(layouts: Iterable[Layout]) -> Iterable[list[Layout]]:
    """Group a node's KV cache layouts by model, tenant, LoRA adapter and cache salt. The layouts of one engine's KV
    cache groups and shards therefore stay together.
    """
    parts: dict[tuple[object, ...], list[Layout]] = {}
    for each in layouts:
        parts.setdefault((each.model, each.tenant, each.lora, each.cache_salt), []).append(each)
    return parts.values()


def _caches(known: Layouts, model: str) -> Sequence[Groups]:
    """Return the distinct caches that exist for a model."""
    of_model = (tuple(each for each in layouts if each.model == model and not is_recipe(each)) for layouts in known)
    return _assemble(tuple(filter(None, of_model)))


@functools.lru_cache(maxsize=64)
def _assemble(known: tuple[Groups, ...]) -> Sequence[Groups]:
    """Group the nodes' layouts of one model into caches. The result is memoized, because every query needs it."""
    parts = (part for layouts in known for part in _by_engine(list(layouts)))
    found: list[Groups] = []
    sharded: dict[tuple[object, ...], list[Groups]] = {}
    for part in dict.fromkeys(parts):
        if any(layout.world > 1 for layout in part):
            # The order of a block's bytes may differ between pipeline stages.
            engine = sglang_fields(part[0]) if is_sglang(part[0]) else common_fields(part[0].replace(order=""))
            sharded.setdefault(engine, []).append(part)
        else:
            found.append(part)
    found += [cache for of_engine in sharded.values() for cache in join_shards(of_engine)]
    # A node that has been warmed, or that is just starting, may know only some of the groups.
    several = [set(groups) for groups in found if len(groups) > 1]
    return [groups for groups in found if not any(set(groups) < others for others in several)]


def _by_engine(layouts: list[Layout]) -> list[Groups]:
    """Group the KV cache layouts that one node has for a model by the engine that they belong to."""
    if len(layouts) < 2:
        return [tuple(layouts)] if layouts else []
    engines: dict[tuple[object, ...], list[Layout]] = {}
    for layout in layouts:
        if not is_sglang(layout):
            engines.setdefault(common_fields(layout), []).append(layout)
    found = list(sglang_caches(filter(is_sglang, layouts)))
    for groups in engines.values():
        if is_one_engine(groups):
            found.append(in_order(groups))
        else:  # several engines that differ in their blocks
            found += [(layout,) for layout in groups]
    return found


def _model_name_of_path(model: str) -> str:
    """Convert a local model path to the model name that KV cache layouts use. Return "" if ``model`` is not a path."""
    name = re.search(r"/models--([^/]+)/snapshots/", model)
    return name[1].replace("--", "/") if name else model.rstrip("/").rpartition("/")[2] if model[:1] in "/.~" else ""


def _recipes(known: Layouts) -> dict[str, dict[KeyRecipe, None]]:
    """Return the distinct hashing configurations (key recipes) that engines have published. The result is keyed by the
    hexadecimal ID of the KV cache namespace that each configuration applies to.
    """
    found: dict[str, dict[KeyRecipe, None]] = {}
    for layouts in known:
        recipes = (each for each in layouts if is_recipe(each) and not is_adapter_version(each))
        for reference, recipe in map(decode_recipe, recipes):
            found.setdefault(reference, {})[recipe] = None
    return found


def _reference(layout: Layout) -> str:
    return reference_to(namespace_of(layout))


def _caches_served_as(known: Layouts, name: str) -> list[Groups]:
    """Return the KV caches of the engines that refer to their model as ``name``. An engine's own model name may differ
    from the name under which its blocks are stored.
    """
    served = {reference for reference, recipes in _recipes(known).items() if any(r.model == name for r in recipes)}
    if not served:
        return []
    models = {each.model for layouts in known for each in layouts if _reference(each) in served}
    caches = [groups for model in sorted(models) for groups in _caches(known, model)]
    return [groups for groups in caches if not served.isdisjoint(map(_reference, groups))]


def _with_recipes(caches: list[Groups], known: Layouts, query: PromptQuery) -> list[Groups]:
    if not query.lora_name and not any(has_engine_keys(groups[0]) for groups in caches):
        return caches
    recipes, described = _recipes(known), list(map(CacheWithRecipes, caches))
    versions = [each for layouts in known for each in layouts if is_adapter_version(each)] if query.lora_name else []
    for cache in described:
        cache.adapter_versions = versions
        cache.recipes = tuple({recipe: None for each in cache for recipe in recipes.get(_reference(each), ())})
    return [*described]


def select(known: Layouts, query: PromptQuery) -> tuple[list[Groups], list[str]]:
    """Return the KV caches that match a query, and a list of notes for the response. If no cache matches, a note
    explains why.

    The query may identify the model by the name under which its blocks are stored, by the engine's own name for the
    model, or by the model's directory path.

    A cache that specifies no LoRA adapter or cache salt matches any adapter or salt, because the engines already
    include both in their block hashes.
    """
    tenant = "" if query.tenant_id in (None, DEFAULT_TENANT) else query.tenant_id
    name = query.model
    of_model = _caches(known, name) or _caches_served_as(known, name) or _caches(known, _model_name_of_path(name))
    chosen = [
        groups
        for groups in of_model
        if groups[0].tenant == tenant
        and groups[0].lora in ("", query.lora_name or "")
        and groups[0].cache_salt in ("", query.cache_salt or "")
    ]
    if chosen:
        return _with_recipes(chosen, known, query), []
    if of_model:
        return [], [f"no engine keeps a cache of {query.model!r} for this tenant, adapter and salt"]
    models = sorted({layout.model for layouts in known for layout in layouts if not is_recipe(layout)})
    named = ", ".join(map(repr, models[:MODELS_LISTED_MAX])) + (", ..." if len(models) > MODELS_LISTED_MAX else "")
    return [], [f"no engine keeps a cache of {query.model!r}; cached models: {named or 'none yet'}"]


def hashing_of(caches: Sequence[Groups], query: PromptQuery) -> int:
    """Return a hash of what determines a prompt's keys in the selected caches, apart from its tokens."""
    published = {
        (each, frozenset(each.recipes), frozenset(each.adapter_versions))
        for each in caches
        if isinstance(each, CacheWithRecipes)
    }
    return hash((repr(query), frozenset(caches), frozenset(published)))


def adapter_paths(settings: Iterable[str]) -> dict[str, list[str]]:
    """Parse ``name=path`` settings into LoRA adapter paths by name. A name may have several paths."""
    paths: dict[str, list[str]] = {}
    for setting in settings:
        name, _, path = setting.partition("=")
        paths.setdefault(name, []).append(path)
    return paths


def resolve_tokens(
    caches: Sequence[Groups],
    tokens: bytes,
    query: PromptQuery,
    *,
    paths: Mapping[str, Sequence[str]] = MappingProxyType({}),
) -> ResolvedQuery:
    """Compute a prompt's prefix index keys for each KV cache. This function is thread-safe, and takes milliseconds for
    long prompts.

    Args:
        caches: the KV caches that match the query, as returned by :func:`select`.
        tokens: the prompt's token ids as a byte string; see :func:`~p2pkv.index.vllm_hashes.pack_tokens`.
        paths: a mapping from LoRA adapter names to paths, used if the query has no ``lora_path``.

    Raises:
        InvalidArgument: the block hashes cannot be computed for any of the caches.
    """
    prompts, notes = list[PromptKeys](), list[str]()
    hashes_by_recipe: dict[
        tuple[object, ...], PackedHashes
    ] = {}  # the engines of a fleet usually share one hash recipe

    def hashed(layout: Layout, adapter: LoraAdapter | None, content: str) -> PackedHashes:
        unit = layout.hash_block_tokens or _block_size_if_divisor(query.block_size, layout) or layout.block_tokens
        recipe = (layout.hash_algo, layout.hash_seed, layout.hash_lookahead_tokens, unit, adapter)
        if recipe not in hashes_by_recipe:
            hashes_by_recipe[recipe] = _hasher(layout).packed_hashes(
                tokens, unit, lora=adapter, cache_salt=query.cache_salt
            )
        hashes = hashes_by_recipe[recipe]
        if adapter and content:
            hashes = hashes._replace(packed=masked(hashes.packed, hashes.hash_bytes, mask_of(*adapter, content)))
        return hashes.every(layout.block_tokens // unit)

    others = EnginePrompts(tokens, query, lambda groups: _versions(groups, query, paths))
    hint = ""
    for groups in caches:
        try:
            if has_engine_keys(groups[0]):
                prompts += others.of(groups, groups.recipes if isinstance(groups, CacheWithRecipes) else ())
                if len(tokens) > BLOCKS_MAX * prompts[-1].groups[0].block_tokens * TOKEN_BYTES:
                    notes.append(f"in {_describe_cache(groups[0])} only the first {BLOCKS_MAX} blocks are looked up")
                continue
            for adapter, content in _versions(groups, query, paths):
                chains = [hashed(layout, adapter, content) for layout in groups]
                keys = tuple(
                    packed_index_keys(namespace_of(each), chain) for each, chain in zip(groups, chains, strict=True)
                )
                unpack = functools.partial(_unpacked, groups, chains)
                unit_keys = _unit_keys(groups, chains[0])
                page_keys = functools.partial(packed_index_keys, namespace_of(groups[0]), chains[0].every(1))
                prompts.append(PromptKeys(groups, keys, hashes=unpack, unit_keys=unit_keys, page_keys=page_keys))
        except InvalidArgument as error:
            hint = hint or error.hint
            note = f"{_describe_cache(groups[0])} is skipped: {error.problem}"
            if note not in notes:
                notes.append(note)
    if notes and not prompts:
        raise InvalidArgument("cannot look up this prompt in any cache: " + "; ".join(notes), hint=hint)
    return ResolvedQuery([prompt._replace(tokens=len(tokens) // TOKEN_BYTES) for prompt in prompts], notes)


def _unit_keys(groups: Groups, hashes: PackedHashes) -> tuple[bytes, ...]:
    if not hits_inside_blocks(groups):
        return ()
    return tuple(packed_index_keys(namespace_of(each), hashes.every(1)) for each in groups)


def _unpacked(groups: Groups, chains: Sequence[PackedHashes]) -> Iterable[tuple[Layout, list[bytes]]]:
    return zip(groups, map(PackedHashes.unpacked, chains), strict=True)


def _describe_cache(layout: Layout) -> str:
    return f"the cache of {layout.engine or 'an engine'} with {layout.block_tokens}-token blocks"


def _block_size_if_divisor(block_tokens: int | None, layout: Layout) -> int:
    """Return the block size given in a query if it evenly divides the KV cache layout's block size, and 0 otherwise."""
    return block_tokens if block_tokens and layout.block_tokens % block_tokens == 0 else 0


def _hasher(layout: Layout) -> VllmHasher:
    if layout.hash_algo not in VLLM_ALGORITHMS:
        raise InvalidArgument(
            "cannot compute block hashes with the engine's hash algorithm", hash_algo=layout.hash_algo or "unknown",
            hint="Query with the engine's own block hashes.",
        )  # fmt: skip
    try:
        none_hash = bytes.fromhex(layout.hash_seed) if layout.hash_seed else None
    except ValueError:
        raise InvalidArgument(
            "the hash seed in the engine's layout is not hexadecimal", hash_seed=layout.hash_seed,
            hint="Query with the engine's own block hashes.",
        ) from None  # fmt: skip
    return VllmHasher(layout.hash_algo, none_hash=none_hash, lookahead_tokens=layout.hash_lookahead_tokens)


def _versions(
    cache: Groups, query: PromptQuery, paths: Mapping[str, Sequence[str]]
) -> list[tuple[LoraAdapter | None, str]]:
    """Return each adapter that a query may mean, with each content digest that engines have published for it.

    The empty digest is always included, because the connectors of p2pkv 1.1.0 and other clients use none.
    """
    published = cache.adapter_versions if isinstance(cache, CacheWithRecipes) else ()
    return [
        (adapter, content)
        for adapter in _adapters(cache[0], query, paths)
        for content in [*(contents_of(published, cache[0], *adapter) if adapter else ()), ""]
    ]


def _adapters(layout: Layout, query: PromptQuery, paths: Mapping[str, Sequence[str]]) -> list[LoraAdapter | None]:
    """Return the LoRA adapters to try when hashing a query's prompt. vLLM's hashes cover an adapter's name and path."""
    name = query.lora_name
    if not name:
        return [None]
    known = [LoraAdapter(name, path) for path in ([query.lora_path] if query.lora_path else paths.get(name, ()))]
    if layout.lora:  # the cache is specific to this adapter, so its hashes may omit the adapter
        return [None, *(known or [LoraAdapter(name, "")])]
    if not known:
        raise InvalidArgument(
            "cannot compute block hashes: they include the path of the LoRA adapter, which is unknown", lora_name=name,
            hint="Pass lora_path as given to the engine, or add the adapter to the agent's http.adapters.",
        )  # fmt: skip
    return [*known]


def resolve_hashes(
    caches: Sequence[Groups], hashes: Sequence[str | int], query: PromptQuery, index: PrefixIndex
) -> ResolvedQuery:
    """Convert the block hashes that an engine computed for a prompt into prefix index keys, for each KV cache.

    Args:
        hashes: the prompt's block hashes, in order. Each hash covers ``query.block_size`` tokens. If the query has no
            block size, each hash covers either one engine block or one stored chunk of several engine blocks. The
            contents of ``index`` are used to tell these two cases apart.

    Raises:
        InvalidArgument: a hash is malformed, or the query's block size does not divide the block size of any cache.
    """
    parsed = parse_hashes(hashes)
    are_integers = bool(hashes) and isinstance(hashes[0], int)
    prompts, notes = list[PromptKeys](), list[str]()

    def in_pools(pools: Groups, step: int) -> list[tuple[Layout, bytes]]:
        return [(pool, every(salted(parsed, namespace_of(pool)), step)) for pool in pools]

    def as_given(layouts: Groups, steps: Sequence[int]) -> list[tuple[Layout, list[bytes]]]:
        given = [each.to_bytes(8, "little") if isinstance(each, int) else bytes.fromhex(each) for each in hashes]
        return [(layout, given[step - 1 :: step]) for layout, step in zip(layouts, steps, strict=True)]

    for cache in caches:
        groups = matched_groups(cache)
        at = leading(groups)
        lead, all_keys = groups[at], [salted(parsed, namespace_of(layout)) for layout in groups]
        unit = query.block_size or _hashed_tokens(lead, all_keys[at], index)
        misaligned = [layout.block_tokens for layout in groups if layout.block_tokens % unit]
        if misaligned:
            notes.append(
                f"{_describe_cache(lead)} is skipped: hashes of {unit} tokens cannot identify blocks of {misaligned[0]}"
            )
            continue
        if are_integers and lead.hash_algo not in VLLM_ALGORITHMS:
            notes.append(f"in {_describe_cache(lead)}, integer hashes match only 8-byte keys: use hexadecimal")
        steps = [layout.block_tokens // unit for layout in groups]
        keys = tuple(every(each, step) for each, step in zip(all_keys, steps, strict=True))
        all_stored = functools.partial(in_pools, cache, steps[at]) if is_sglang(lead) else None
        stored = (cache, [steps[at]] * len(cache)) if is_sglang(lead) else (groups, steps)
        unit_keys = tuple(all_keys) if unit == lead.hash_block_tokens and hits_inside_blocks(groups) else ()
        unpack = functools.partial(as_given, *stored)
        page_keys = None if is_sglang(lead) else functools.partial(bytes, all_keys[0])
        prompts.append(PromptKeys(groups, keys, all_stored, hashes=unpack, unit_keys=unit_keys, page_keys=page_keys))
    if notes and not prompts:
        raise InvalidArgument("; ".join(notes), hint="Omit block_size, or query with hashes of smaller blocks.")
    return ResolvedQuery(prompts, notes)


def _hashed_tokens(layout: Layout, keys: bytes, index: PrefixIndex) -> int:
    """Infer the number of tokens that each block key of a query covers.

    An engine may hash small blocks but store them in larger chunks, so a query can have one key per block or one key
    per chunk. The prefix index lists a chunk under the key of its last block. If the query has one key per block, only
    keys at chunk ends can therefore be in the index. A hit at any other position shows that the query has one key per
    chunk.
    """
    per_chunk = layout.block_tokens // (layout.hash_block_tokens or layout.block_tokens)
    if per_chunk == 1:
        return layout.block_tokens
    known = index.contains_any(keys)
    chunks = known.count(1) > known[per_chunk - 1 :: per_chunk].count(1)
    return layout.block_tokens if chunks else layout.hash_block_tokens
