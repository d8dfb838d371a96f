"""Computes, from token ids, the keys under which the SGLang, LMCache and TensorRT-LLM connectors store KV blocks. This
module performs no I/O.

Each hash function takes token ids as concatenated 4-byte values (:func:`~p2pkv.index.vllm_hashes.pack_tokens`). It
returns the :class:`EngineKeys` of the prompt's full blocks.

Native code computes the chained hashes without holding the GIL. ``tests/conformance/engines/test_routing.py`` compares
the results with the keys that the real engines store.
"""

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from p2pkv.errors import InvalidArgument
from p2pkv.index import _core
from p2pkv.index.key_recipe import KeyRecipe
from p2pkv.index.vllm_hashes import LoraAdapter
from p2pkv.types import VLLM_ALGORITHMS

_DIGEST_BYTES: Final = 32
_INT_BYTES: Final = 8


class EngineKeys(NamedTuple):
    """The keys of a prompt's blocks.

    Attributes:
        packed: one 8-byte hash per block, concatenated. :func:`in_namespace` converts them to keys of the block index.
        full: callback that returns the keys under which the connector stores the blocks.
    """

    packed: bytes
    full: Callable[[], list[bytes]]


def in_namespace(hashes: bytes, namespace: int) -> bytes:
    """Combine concatenated 8-byte block hashes with a namespace ID, and return the resulting 8-byte block index keys,
    also concatenated.
    """
    return _core.salted(hashes, namespace)


def sglang_hashes(
    recipe: KeyRecipe,
    tokens: bytes,
    *,
    extra_key: str = "",
    cache_salt: str = "",
    lora: LoraAdapter | None = None,
    content: str = "",
) -> EngineKeys:
    """Compute a prompt's block hashes as SGLang's storage interface does. All of SGLang's memory pools and ranks use
    the same hashes.

    SGLang derives a LoRA adapter's id from its name and path only if the adapter is listed in ``--lora-paths``. An
    adapter that is loaded later gets a random id, so its blocks cannot be found. The connector appends ``content``, the
    digest of the adapter's files, to the id.
    """
    if lora is not None:
        name = _utf8(f"{lora.name}\0{lora.path}").decode(errors="replace")
        extra_key += uuid.uuid5(uuid.NAMESPACE_URL, name).hex + content
    root = b""
    if extra_key or cache_salt:
        parts = [_utf8(extra_key), _utf8(cache_salt)]
        framed = [b"\1" + len(part).to_bytes(8, "little") + part if part else b"\0" for part in parts]
        root = hashlib.sha256(b"".join([b"sglang-cache-namespace-v1", *framed])).digest()
    digests = _core.token_chain(tokens, recipe.block_tokens, recipe.algorithm, root)
    return EngineKeys(
        _core.hex_key_hashes(digests), lambda: [_key_of(each.hex().encode()) for each in _split(digests, _DIGEST_BYTES)]
    )


def lmcache_hashes(recipe: KeyRecipe, tokens: bytes, *, tags: Mapping[str, str], rank: int = 0) -> EngineKeys:
    """Compute a prompt's block hashes as LMCache does when it runs inside the engine's process.

    ``tags`` holds the request's ``lmcache.tag.*`` values, in request order.
    """
    builtin = recipe.algorithm == "builtin"
    if builtin:
        chain = _split(_core.token_chain(tokens, recipe.block_tokens, "builtin", _seed(recipe)), _INT_BYTES)
    else:
        chain = _vllm_chain(recipe, tokens, int_parent=True)
    before = _utf8(f"{recipe.model}@{recipe.world}@{rank}@")
    after = _utf8(f"@{recipe.dtype}" + "".join(f"@{name}%{value}" for name, value in tags.items()))
    numbers = (int.from_bytes(digest[:_INT_BYTES], "big", signed=builtin) for digest in chain)
    return _hashes_of_names(before, (b"%x" % number for number in numbers), after)


def lmcache_server_hashes(recipe: KeyRecipe, tokens: bytes, *, cache_salt: str = "", rank: int = 0) -> EngineKeys:
    """Compute a prompt's block hashes as the standalone LMCache server does. The ``object group`` field of LMCache's
    cache key is always set to 0.
    """
    if recipe.algorithm == "blake3":
        chain = _split(_core.token_chain(tokens, recipe.block_tokens, "blake3", _seed(recipe)), _DIGEST_BYTES)
    else:
        chain = _vllm_chain(recipe, tokens, int_parent=False)
    kv_rank = (recipe.world << 8 | rank) * 0x10001  # world size and rank, as both the global and the local ones
    before, after = f"({recipe.model!r}, ", f", {kv_rank}, 0, {cache_salt!r})"
    return _hashes_of_names(before.encode(), (repr(digest).encode() for digest in chain), after.encode())


def trtllm_hashes(block_tokens: int, tokens: bytes) -> EngineKeys:
    """Compute a prompt's block hashes as the TensorRT-LLM connector does for a request without a cache salt."""
    digests = _core.token_chain(tokens, block_tokens, "sha256_u64", repr((None, None)).encode())
    return _engine_keys(_split(digests, _DIGEST_BYTES))


def _vllm_chain(recipe: KeyRecipe, tokens: bytes, *, int_parent: bool) -> list[bytes]:
    """Compute LMCache's chained block hashes by applying one of vLLM's hash functions to ``(parent, tokens, extra)``.

    When LMCache runs in the engine's process, ``parent`` is an integer and ``extra`` is ``()``. In the LMCache server,
    ``parent`` is bytes and ``extra`` is None.
    """
    if recipe.algorithm not in VLLM_ALGORITHMS:
        raise InvalidArgument(
            f"LMCache's hash algorithm {recipe.algorithm!r} is not supported",
            hint="Use sha256_cbor, or blake3 in LMCache's server.",
        )
    cbor, xxhash = recipe.algorithm.endswith("_cbor"), recipe.algorithm.startswith("xxhash")
    empty_tuple, none = (b"\x80", b"\xf6") if cbor else (b")", b"N")
    extra = empty_tuple if int_parent else none
    digests = _core.vllm_chain(tokens, recipe.block_tokens, cbor, xxhash, _seed(recipe), extra, extra, 0, int_parent)
    return _split(digests, 16 if xxhash else _DIGEST_BYTES)


def _seed(recipe: KeyRecipe) -> bytes:
    try:
        return bytes.fromhex(recipe.seed)
    except ValueError:
        raise InvalidArgument("the hash seed is not hexadecimal", hash_seed=recipe.seed) from None


def _hashes_of_names(before: bytes, names: Iterable[bytes], after: bytes) -> EngineKeys:
    return _engine_keys([_key_of(before + name + after) for name in names])


def _key_of(name: bytes) -> bytes:
    """Return the key under which the connectors store a block that the engine names with a string."""
    return hashlib.blake2b(name, digest_size=32).digest()


def _engine_keys(keys: list[bytes]) -> EngineKeys:
    return EngineKeys(_core.salted(_core.index_keys(0, keys), 0), lambda: keys)  # salting twice undoes it


def _split(packed: bytes, size: int) -> list[bytes]:
    return [packed[at : at + size] for at in range(0, len(packed), size)]


def _utf8(text: str) -> bytes:
    return text.encode("utf-8", "surrogatepass")
