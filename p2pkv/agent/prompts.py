"""What a question over HTTP is about: the caches that engines keep of its model, and in each the prompt's index keys.

Where an engine's hashes cannot be told from what was asked, the answer is about the others, and a note says what it
leaves out; where nothing is left, the question is refused with what would help.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple, Protocol

from p2pkv.agent.engine_tenants import DEFAULT
from p2pkv.agent.http_types import Asked
from p2pkv.agent.hybrid import common_fields, leading
from p2pkv.errors import InvalidArgument
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import parse_hashes, salted
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.vllm_hashes import LoraAdapter, PackedHashes, VllmHasher, packed_index_keys
from p2pkv.types import VLLM_ALGORITHMS, Layout

MODELS_NAMED: Final = 8

Groups = tuple[Layout, ...]
"""The layouts of one engine's KV-cache groups. Most models have one."""


class Prompt(NamedTuple):
    """A prompt in one cache."""

    groups: Groups
    keys: tuple[bytes, ...]
    """Packed index keys of its full blocks, for each group."""

    @property
    def lead(self) -> tuple[Layout, bytes]:
        """The group in whose blocks answers count, with its keys."""
        at = leading(self.groups)
        return self.groups[at], self.keys[at]


class Question(NamedTuple):
    """A prompt in every cache that may have it, and what is to be said beside the answer."""

    prompts: list[Prompt]
    notes: list[str]


Layouts = Sequence[Sequence[Layout]]
"""Sets of layouts that one node keeps together. All groups of an engine are in one set."""


class HasLayouts(Protocol):
    """What keeps blocks, or none."""

    def layouts(self) -> list[Layout]: ...


class KnownLayouts:
    """Of this node and of every live peer: kept for as long as the peers stay the same, because a cell has a thousand
    of them, and routers ask for each request. The event loop's; any thread may read the answers."""

    def __init__(self, store: HasLayouts, network: PeerNetwork) -> None:
        self._store = store
        self._network = network
        self._changes = -1
        self._peers: list[tuple[Layout, ...]] = []

    def now(self) -> Layouts:
        """Each set once, though many peers may have it, in any order and beside any others."""
        if self._changes != self._network.changes:
            self._changes = self._network.changes
            cards = _once(peer.card.layouts for peer in self._network.peers() if peer.alive)
            self._peers = _once(part for layouts in cards for part in _by_cache(layouts))
        return [self._store.layouts(), *self._peers]


def _once(sets: Iterable[Sequence[Layout]]) -> list[tuple[Layout, ...]]:
    """Whatever their order: nodes tell their layouts in the order of their last use."""
    return list({frozenset(layouts): tuple(layouts) for layouts in sets}.values())


def _by_cache(layouts: Iterable[Layout]) -> Iterable[list[Layout]]:
    """A node's layouts, split by fields in which the groups of one engine never differ."""
    parts: dict[tuple[object, ...], list[Layout]] = {}
    for each in layouts:
        parts.setdefault((each.model, each.tenant, each.lora, each.cache_salt, each.rank), []).append(each)
    return parts.values()


def _caches(known: Layouts, model: str) -> list[Groups]:
    """Of one model, each once."""
    found: dict[Groups, None] = {}
    for layouts in known:
        found.update(dict.fromkeys(_engines([each for each in layouts if each.model == model and each.rank == 0])))
    # A node that has been warmed, or that is just starting, may know only some of the groups.
    several = [set(groups) for groups in found if len(groups) > 1]
    return [groups for groups in found if not any(set(groups) < others for others in several)]


def _engines(layouts: list[Layout]) -> list[Groups]:
    """One node's layouts of a model, by engine."""
    if len(layouts) < 2:
        return [tuple(layouts)] if layouts else []
    engines: dict[tuple[object, ...], list[Layout]] = {}
    for layout in layouts:
        engines.setdefault(common_fields(layout), []).append(layout)
    found: list[Groups] = []
    for groups in engines.values():
        if len({layout.group for layout in groups}) == len(groups):
            found.append(tuple(sorted(groups, key=lambda layout: layout.group)))
        else:  # several engines that differ in their blocks
            found += [(layout,) for layout in groups]
    return found


def _folder(model: str) -> str:
    """The name that layouts have of a model that an engine serves from a folder, and by its path."""
    name = re.search(r"/models--([^/]+)/snapshots/", model)
    return name[1].replace("--", "/") if name else model.rstrip("/").rpartition("/")[2] if model[:1] in "/.~" else ""


def select(known: Layouts, asked: Asked) -> tuple[list[Groups], list[str]]:
    """The caches that a question is about; where there is none, a note that says why.

    LoRA and salt are part of vLLM's hashes already, so a layout that leaves them empty is meant too.
    """
    tenant = "" if asked.tenant_id in (None, DEFAULT) else asked.tenant_id
    of_model = _caches(known, asked.model) or _caches(known, _folder(asked.model))
    chosen = [
        groups
        for groups in of_model
        if groups[0].tenant == tenant
        and groups[0].lora in ("", asked.lora_name or "")
        and groups[0].cache_salt in ("", asked.cache_salt or "")
    ]
    if chosen:
        return chosen, []
    if of_model:
        return [], [f"no engine keeps a cache of {asked.model!r} for this tenant, adapter and salt"]
    models = sorted({layout.model for layouts in known for layout in layouts})
    named = ", ".join(map(repr, models[:MODELS_NAMED])) + (", ..." if len(models) > MODELS_NAMED else "")
    return [], [f"no engine keeps a cache of {asked.model!r}; there are caches of: {named or 'no model yet'}"]


def adapter_paths(settings: Iterable[str]) -> dict[str, list[str]]:
    """Known paths of adapters by name, from ``name=path`` each. A name may have several."""
    paths: dict[str, list[str]] = {}
    for setting in settings:
        name, _, path = setting.partition("=")
        paths.setdefault(name, []).append(path)
    return paths


def of_tokens(
    caches: Sequence[Groups],
    tokens: bytes,
    asked: Asked,
    *,
    paths: Mapping[str, Sequence[str]] = MappingProxyType({}),
) -> Question:
    """A prompt's blocks as the engines of each cache hash them. Takes milliseconds for long prompts, on any thread.

    Args:
        tokens: packed, see :func:`~p2pkv.index.vllm_hashes.pack_tokens`.
        paths: of adapters, by name, for questions that do not tell it.

    Raises:
        InvalidArgument: the hashes of no cache are known.
    """
    prompts, notes = list[Prompt](), list[str]()
    made: dict[tuple[object, ...], PackedHashes] = {}  # engines of one fleet mostly hash alike

    def hashed(layout: Layout, adapter: LoraAdapter | None) -> PackedHashes:
        unit = layout.hash_block_tokens or _dividing(asked.block_size, layout) or layout.block_tokens
        recipe = (layout.hash_algo, layout.hash_seed, layout.hash_lookahead_tokens, unit, adapter)
        if recipe not in made:
            made[recipe] = _hasher(layout).packed_hashes(tokens, unit, lora=adapter, cache_salt=asked.cache_salt)
        return made[recipe].every(layout.block_tokens // unit)

    hint = ""
    for groups in caches:
        try:
            for adapter in _adapters(groups[0], asked, paths):
                chains = [hashed(layout, adapter) for layout in groups]
                keys = tuple(
                    packed_index_keys(_namespace(each), chain) for each, chain in zip(groups, chains, strict=True)
                )
                prompts.append(Prompt(groups, keys))
        except InvalidArgument as error:
            hint = hint or error.hint
            note = f"{_engine(groups[0])} is left out: {error.problem}"
            if note not in notes:
                notes.append(note)
    if notes and not prompts:
        raise InvalidArgument("what is cached of this prompt is not known: " + "; ".join(notes), hint=hint)
    return Question(prompts, notes)


@functools.lru_cache(maxsize=1_024)
def _namespace(layout: Layout) -> int:
    """Kept, because a fingerprint takes as long as a long prompt's keys."""
    return layout.namespace


def _engine(layout: Layout) -> str:
    return f"the cache of {layout.engine or 'an engine'} with {layout.block_tokens}-token blocks"


def _dividing(block_tokens: int | None, layout: Layout) -> int:
    """What the asker says of an engine whose layout does not tell what it hashes."""
    return block_tokens if block_tokens and layout.block_tokens % block_tokens == 0 else 0


def _hasher(layout: Layout) -> VllmHasher:
    if layout.hash_algo not in VLLM_ALGORITHMS:
        raise InvalidArgument(
            "this agent cannot compute its block hashes", hash_algo=layout.hash_algo or "not told",
            hint="Ask with the engine's own block hashes.",
        )  # fmt: skip
    try:
        none_hash = bytes.fromhex(layout.hash_seed) if layout.hash_seed else None
    except ValueError:
        raise InvalidArgument(
            "its layout does not tell what its hashes start from", hash_seed=layout.hash_seed,
            hint="Ask with the engine's own block hashes.",
        ) from None  # fmt: skip
    return VllmHasher(layout.hash_algo, none_hash=none_hash, lookahead_tokens=layout.hash_lookahead_tokens)


def _adapters(layout: Layout, asked: Asked, paths: Mapping[str, Sequence[str]]) -> list[LoraAdapter | None]:
    """What the hashes may cover of the request's adapter. vLLM's cover its name and path."""
    name = asked.lora_name
    if not name:
        return [None]
    known = [LoraAdapter(name, path) for path in ([asked.lora_path] if asked.lora_path else paths.get(name, ()))]
    if layout.lora:  # a cache of this adapter alone: its hashes may do without
        return [None, *(known or [LoraAdapter(name, "")])]
    if not known:
        raise InvalidArgument(
            "its hashes cover the path of an adapter, which is not known here", lora_name=name,
            hint="Give lora_path as the engine was given it, or name it in the agent's http.adapters.",
        )  # fmt: skip
    return [*known]


def of_hashes(caches: Sequence[Groups], hashes: Sequence[str | int], asked: Asked, index: PrefixIndex) -> Question:
    """A prompt's blocks from the hashes that its engine gave them.

    Args:
        hashes: of ``asked.block_size`` tokens each. Without that: of a layout's hashed blocks, or of its larger chunks
            where ``index`` shows that they are.

    Raises:
        InvalidArgument: something in ``hashes`` is none, or they fit no cache.
    """
    parsed = parse_hashes(hashes)
    numbers = bool(hashes) and isinstance(hashes[0], int)
    prompts, notes = list[Prompt](), list[str]()
    for groups in caches:
        at = leading(groups)
        lead, all_keys = groups[at], [salted(parsed, layout.namespace) for layout in groups]
        unit = asked.block_size or _hashed_tokens(lead, all_keys[at], index)
        odd = [layout.block_tokens for layout in groups if layout.block_tokens % unit]
        if odd:
            notes.append(f"{_engine(lead)} is left out: hashes of {unit} tokens do not tell blocks of {odd[0]}")
            continue
        if numbers and lead.hash_algo not in VLLM_ALGORITHMS:
            notes.append(f"in {_engine(lead)} integers are only found where keys have 8 bytes: use hexadecimal")
        steps = [layout.block_tokens // unit for layout in groups]
        keys = tuple(_every(each, step) for each, step in zip(all_keys, steps, strict=True))
        prompts.append(Prompt(groups, keys))
    if notes and not prompts:
        raise InvalidArgument("; ".join(notes), hint="Leave block_size out, or ask with hashes of smaller blocks.")
    return Question(prompts, notes)


def _hashed_tokens(layout: Layout, keys: bytes, index: PrefixIndex) -> int:
    """How many tokens there are to each of these keys: those of a hashed block, or of a chunk of several.

    Of hashed blocks only the last one in each chunk can be in the index.
    """
    per_chunk = layout.block_tokens // (layout.hash_block_tokens or layout.block_tokens)
    if per_chunk == 1:
        return layout.block_tokens
    known = index.contains_any(keys)
    chunks = known.count(1) > known[per_chunk - 1 :: per_chunk].count(1)
    return layout.block_tokens if chunks else layout.hash_block_tokens


def _every(keys: bytes, step: int) -> bytes:
    return keys if step == 1 else memoryview(keys).cast("Q")[step - 1 :: step].tobytes()
