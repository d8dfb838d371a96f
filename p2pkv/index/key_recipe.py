"""Defines key recipes. A key recipe holds the hashing settings from which an engine's KV block keys are derived, and
the engine's connector publishes it. This module performs no I/O and is cheap to import.

The settings cannot be added to the engine's KV cache layout, for two reasons. The namespace is derived from all layout
fields, so a new field would make the stored blocks unreachable. Older agents also reject unknown fields.

A connector therefore registers a second, placeholder layout that encodes a :class:`KeyRecipe` and never holds any
blocks. Agents of every version gossip the placeholder like any other layout.
"""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

from p2pkv.types import Layout

SGLANG: Final = "sglang"
LMCACHE: Final = "lmcache"
LMCACHE_SERVER: Final = "lmcache-server"

SGLANG_TOKENS: Final = "sha256_u32"
SGLANG_BIGRAMS: Final = "sha256_bigram"
"""SGLang's two hash algorithms. SGLang hashes pairs of tokens (bigrams) when it runs an EAGLE drafter."""

ENGINE_PREFIX: Final = "key-recipe/"


def lmcache_salt_tags(cache_salt: str) -> dict[str, str]:
    """Return the tags that p2pkv adds for a request's salt, which in-process LMCache omits from its keys."""
    if not cache_salt:
        return {}
    return {"p2pkv_salt": hashlib.sha256(cache_salt.encode(errors="surrogatepass")).hexdigest()}


class KeyRecipe(NamedTuple):
    """The engine settings that, together with a request, determine the request's block keys."""

    scheme: str
    """The format of the engine's KV block keys: ``SGLANG``, ``LMCACHE`` or ``LMCACHE_SERVER``."""
    model: str
    """The name that the engine uses for the model. Prefix queries may specify this name instead of the model name in
    the KV cache layout.
    """
    block_tokens: int
    algorithm: str = ""
    seed: str = ""
    """The seed of the hash chain, in hexadecimal. It serves as the parent hash of the first block."""
    world: int = 1
    dtype: str = ""
    problem: str = ""
    """The reason that the block keys cannot be computed outside the engine, or an empty string if they can be."""

    def as_layout(self, described: Layout) -> Layout:
        """Encode these hashing settings in the fields of a placeholder KV cache layout, so that agents can gossip the
        settings like any other layout. ``described`` is the engine's real KV cache layout, to which the settings apply.
        """
        # The digest gives each recipe its own identity. Otherwise two engines of a node could conflict over it, and a
        # client whose layout is rejected cannot reconnect.
        digest = hashlib.blake2b(repr(tuple(self)).encode(), digest_size=8).hexdigest()
        return Layout(
            engine=ENGINE_PREFIX + digest,
            cache_salt=reference_to(described.namespace),
            revision=described.revision,
            tenant=described.tenant,
            kv_dtype=described.kv_dtype,
            block_bytes=described.block_bytes,
            model=self.model,
            block_tokens=self.block_tokens,
            hash_algo=f"{self.scheme}/{self.algorithm}",
            hash_seed=self.seed,
            world=self.world,
            engine_format=self.dtype,
            order=self.problem,
        )


def is_recipe(layout: Layout) -> bool:
    """Return whether a KV cache layout is a placeholder that only carries an engine's hashing settings (a key recipe)
    and holds no KV blocks.
    """
    return layout.engine.startswith(ENGINE_PREFIX)


def reference_to(namespace: int) -> str:
    """Format a namespace ID as 16 hexadecimal digits. An engine's published hashing settings (a key recipe) use this
    string to identify the namespace that they apply to.
    """
    return f"{namespace:016x}"


def decode_recipe(layout: Layout) -> tuple[str, KeyRecipe]:
    """Decode the engine hashing settings (the key recipe) that a placeholder KV cache layout carries. Return the
    hexadecimal ID of the namespace that the settings apply to, and the settings.
    """
    scheme, _, algorithm = layout.hash_algo.partition("/")
    return layout.cache_salt, KeyRecipe(
        scheme=scheme,
        model=layout.model,
        block_tokens=layout.block_tokens,
        algorithm=algorithm,
        seed=layout.hash_seed,
        world=layout.world,
        dtype=layout.engine_format,
        problem=layout.order,
    )
