"""Defines how a LoRA adapter's content enters its block keys. This module performs no I/O.

Engines hash only an adapter's name and path, which stay the same when it is retrained. Connectors therefore add a
digest of its files, and publish that digest as a placeholder layout (see :mod:`p2pkv.index.key_recipe`), so that
routers and agents can compute the keys too.

vLLM's block hashes are combined with a *mask* instead of being computed again, which would block its scheduler. The
mask is XORed into a hash, except for four bytes that it replaces. These bytes, the *tag*, let a connector tell from a
key alone which adapter version the block belongs to.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

from p2pkv.index.key_recipe import ENGINE_PREFIX
from p2pkv.types import Layout

TAG: Final = slice(4, 8)
"""The position of the tag. It is outside a hash's last eight bytes, which the index and KV events use."""
PUBLISHED_MAX: Final = 256
"""Maximum number of adapter versions that an engine publishes, and that a node advertises."""
VERSIONS_MAX: Final = 8
"""Maximum number of versions of one adapter for which a prompt is looked up."""

_ENGINE: Final = ENGINE_PREFIX + "adapter"


def mask_of(*parts: str) -> bytes:
    """Return a 32-byte mask. The parts of an adapter's mask are its name, its path and its content digest."""
    return hashlib.sha256("\0".join(("p2pkv mask", *parts)).encode(errors="surrogatepass")).digest()


def masked(hashes: bytes, hash_bytes: int, mask: bytes) -> bytes:
    """Apply a mask to concatenated block hashes of 16 or 32 bytes each."""
    count = len(hashes) // hash_bytes
    mixed = bytearray((int.from_bytes(hashes) ^ int.from_bytes(mask[:hash_bytes] * count)).to_bytes(len(hashes)))
    for at in range(TAG.start, TAG.stop):
        mixed[at::hash_bytes] = mask[at : at + 1] * count
    return bytes(mixed)


def version_layout(cache: Layout, name: str, path: str, content: str) -> Layout:
    """Return the placeholder layout that publishes the content digest of an adapter of ``cache``'s model."""
    return Layout(
        engine=_ENGINE,
        model=cache.model,
        tenant=cache.tenant,
        lora=name[:128].encode(errors="replace").decode(),  # only for display
        cache_salt=_reference(name, path),
        revision=content,
        kv_dtype="none",
        block_tokens=1,
        block_bytes=1,
    )


def is_adapter_version(layout: Layout) -> bool:
    """Return whether a layout is a placeholder that publishes an adapter's content digest."""
    return layout.engine == _ENGINE


def adapter_of(version: Layout) -> tuple[str, str, str]:
    """Return a value that is equal for the placeholder layouts of all versions of one adapter."""
    return version.model, version.tenant, version.cache_salt


def contents_of(versions: Iterable[Layout], cache: Layout, name: str, path: str) -> list[str]:
    """Return the content digests that the placeholder layouts ``versions`` give for an adapter of ``cache``."""
    wanted = cache.model, cache.tenant, _reference(name, path)
    return list(dict.fromkeys(each.revision for each in versions if adapter_of(each) == wanted))[-VERSIONS_MAX:]


def _reference(name: str, path: str) -> str:
    return mask_of(name, path)[:16].hex()
