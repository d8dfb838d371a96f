"""Determines how LMCache hashes tokens (its *key recipe*), so that routers and agents can compute its keys."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from typing import Any

from p2pkv.index.key_recipe import LMCACHE, LMCACHE_SERVER, KeyRecipe


def engine_recipe(config: Any, metadata: Any) -> KeyRecipe:
    """Return the parameters with which in-process LMCache hashes tokens into cache keys.

    Must be called after LMCache has created its token database.
    """
    from lmcache.inprocess.v1 import token_database
    from lmcache.utils import TORCH_DTYPE_TO_STR_DTYPE

    recipe = KeyRecipe(LMCACHE, metadata.model_name, metadata.chunk_size)
    try:
        # LMCache falls back to Python's hash if it cannot load the configured one. Its constructor is skipped here,
        # because that would draw a new seed for the whole process.
        database = object.__new__(token_database.ChunkedTokenDatabase)
        algorithm = _name(database._get_vllm_hash_func(config.pre_caching_hash_algorithm))
        seed = token_database.NONE_HASH
        one_rank = metadata.use_mla and config.get_extra_config_value("save_only_first_rank", metadata.use_mla)
        recipe = recipe._replace(
            world=1 if one_rank else metadata.world_size, dtype=TORCH_DTYPE_TO_STR_DTYPE[metadata.kv_dtype]
        )
    except (AttributeError, KeyError, TypeError) as error:
        return _unsupported_version(recipe, error)
    return _with_hash(recipe, algorithm, (seed % (1 << 64)).to_bytes(8, "big"))


def server_context() -> Any:
    """Search the call stack for the LMCache server object that is creating this adapter. Return None if there is
    none."""
    owners = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(None))
    return next((owner for owner in owners if hasattr(type(owner), "token_hasher")), None)


def server_recipe(context: Any, model: str, world: int, chunk_tokens: int) -> KeyRecipe:
    """Return the parameters with which the LMCache server hashes a model's tokens into cache keys."""
    recipe = KeyRecipe(LMCACHE_SERVER, model, chunk_tokens, world=world)
    if context is None:
        return recipe._replace(problem="the adapter was added after LMCache's server had started")
    try:
        hasher = context.token_hasher
        algorithm = "blake3" if hasher.hash_algorithm_name == "blake3" else _name(hasher.hash_func)
        seed = hasher.hash_to_bytes(hasher.none_hash)
        return _with_hash(recipe._replace(block_tokens=hasher.chunk_size), algorithm, seed)
    except (AttributeError, TypeError) as error:
        return _unsupported_version(recipe, error)


def _name(function: Callable[..., object]) -> str:
    return "builtin" if function is hash else function.__name__


def _with_hash(recipe: KeyRecipe, algorithm: str, seed: bytes) -> KeyRecipe:
    unseeded = os.environ.get("PYTHONHASHSEED", "random") in ("", "random")
    if unseeded and any(seed) and algorithm.startswith(("builtin", "xxhash")):
        problem = f"LMCache's {algorithm} hash has a random seed in each process, because PYTHONHASHSEED is not set"
        return recipe._replace(algorithm=algorithm, problem=problem)
    return recipe._replace(algorithm=algorithm, seed=seed.hex())


def _unsupported_version(recipe: KeyRecipe, error: Exception) -> KeyRecipe:
    return recipe._replace(problem=f"this version of LMCache hashes tokens in an unknown way ({type(error).__name__})")
