"""Basic value types used throughout p2pkv: storage tiers, block statuses, KV cache layouts and node IDs.

All values are immutable and hashable. This module performs no I/O.
"""

from __future__ import annotations

import enum
import functools
from typing import Any, Final

import msgspec

BLOCK_HASH_BYTES_MIN: Final = 8
BLOCK_HASH_BYTES_MAX: Final = 64
"""Maximum length of a block hash. Engines use 16 to 32 bytes; the limit stops a peer from sending huge keys."""

BLOCK_BYTES_MAX: Final = 1 << 30
"""Maximum size of a KV block in bytes.

Block lengths must fit in 32 bits on the wire and on disk. The limit is large because blocks of hybrid Mamba models can
exceed 200 MiB.
"""
CHECKSUM_BYTES: Final = 16
"""Length of a block checksum: xxh3_128 in canonical (big-endian) order, as ``xxhash.xxh3_128_digest`` returns."""

MASK64: Final = (1 << 64) - 1

VLLM_ALGORITHMS: Final = ("sha256", "sha256_cbor", "xxhash", "xxhash_cbor")
"""vLLM's block hash algorithms, named as in its ``--prefix-caching-hash-algo`` option."""

DIGEST_NAMESPACE_BIT: Final = 1
"""Bit of a namespace ID that is set if the namespace's block hashes come from one of vLLM's hash algorithms.

The block index derives its 64-bit keys differently for vLLM hashes (see ``index/core/index_key.hpp``).
"""


class Tier(enum.IntEnum):
    """The storage tier of a KV block. Tiers are ordered by increasing read cost.

    GONE is not a real tier. Block events use it to indicate that a block was removed.
    """

    GONE = 0
    HBM = 1
    DRAM = 2
    SSD = 3
    SHARED = 4


class Status(enum.IntEnum):
    """The per-block result of a cache read, a cache write or a transfer from a peer. The block's data may be used only
    if the status is OK.
    """

    OK = 0
    MISS = 1
    REJECTED = 2  # the received data failed checksum verification
    TIMEOUT = 3
    UNREACHABLE = 4
    BUSY = 5
    NO_SPACE = 6
    EXISTS = 7
    LOST = 8  # the agent or the connection was lost with the job in flight
    INVALID = 9
    RECOMPUTE = 10  # a peer has the block, but recomputing is faster than fetching


class Layout(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The properties that must match for two KV blocks with the same hash to be interchangeable.

    Engines whose layouts differ in any field never see each other's blocks, because the :attr:`namespace` is a
    fingerprint of all fields. A connector that cannot determine a field must fail rather than guess.

    Fields with default values are omitted on the wire, so an older version can decode layouts that do not use a newer
    field. Field types are checked on decoding and by :meth:`problems`.
    """

    model: str
    revision: str
    kv_dtype: str
    block_tokens: int
    block_bytes: int
    rank: int = 0
    world: int = 1
    order: str = ""  # of layers, heads and tensors inside a block, e.g. "NHD/layer-major"
    hash_algo: str = ""
    hash_seed: str = ""  # the root of the hash chain in hexadecimal (vLLM's NONE_HASH), or a name for it
    hash_block_tokens: int = 0  # tokens per hashed block where a block is made of several; 0 = block_tokens
    engine: str = ""
    engine_format: str = ""
    group: int = 0  # KV-cache group of a hybrid model
    tenant: str = ""
    lora: str = ""
    cache_salt: str = ""
    window_tokens: int = 0  # preceding tokens that this group needs (sliding window, Mamba); 0 = all
    hash_lookahead_tokens: int = 0  # tokens after a block that its hash covers too (vLLM with an EAGLE or MTP drafter)

    @property
    def namespace(self) -> int:
        """The namespace ID, a 64-bit fingerprint of all fields of the KV cache layout. A block is identified by its
        namespace ID and its hash.

        The lowest bit of the ID is set if the block hashes come from one of vLLM's hash algorithms. The block index
        reads this bit to choose how to derive its 64-bit keys from block hashes, so the index does not need the layout
        itself.
        """
        import hashlib  # imported lazily to save 3 ms when importing the client

        values: list[object] = [value for name, value in self.asdict().items() if name not in LAYOUT_OPTIONAL]
        values += [[name, value] for name in LAYOUT_OPTIONAL if (value := getattr(self, name))]
        digest = hashlib.blake2b(msgspec.msgpack.encode(values), digest_size=8, person=b"p2pkv 2")
        fingerprint = int.from_bytes(digest.digest(), "little") & ~DIGEST_NAMESPACE_BIT
        return fingerprint | DIGEST_NAMESPACE_BIT if self.hash_algo in VLLM_ALGORITHMS else fingerprint

    def asdict(self) -> dict[str, Any]:
        """Return the fields of the KV cache layout as a dict, in declaration order."""
        return msgspec.structs.asdict(self)

    def replace(self, **changes: Any) -> Layout:
        """Return a copy of the KV cache layout with the given fields changed."""
        return msgspec.structs.replace(self, **changes)

    @property
    def identity(self) -> tuple[object, ...]:
        """The values of the layout fields that identify a KV cache, such as model, revision, rank and tenant.

        The other layout fields describe the cache's byte format.
        """
        return tuple(getattr(self, name) for name in LAYOUT_IDENTITY)

    def conflicts(self, other: Layout) -> tuple[str, ...]:
        """Return the names of the fields in which two KV cache layouts conflict.

        Two layouts conflict if they have the same identity (model, revision, rank, tenant and so on) but different byte
        formats. The result is empty if the layouts are equal or have different identities.
        """
        if self.identity != other.identity:
            return ()
        return tuple(
            name
            for name in self.__struct_fields__
            if name not in LAYOUT_IDENTITY and getattr(self, name) != getattr(other, name)
        )

    def problems(self) -> list[str]:
        """Validate the KV cache layout and return one message per problem. The list is empty if the layout is valid."""
        found = [
            f"{name} is {getattr(self, name)!r}, not {'text' if kind == 'str' else 'an int'}"
            for name, kind in type(self).__annotations__.items()
            if not isinstance(getattr(self, name), str if kind == "str" else int)
        ]
        if found:
            return found
        for name in ("model", "revision", "kv_dtype"):
            if not getattr(self, name):
                found.append(f"{name} is empty")
        if not 1 <= self.block_tokens <= 1 << 20:
            found.append(f"block_tokens is {self.block_tokens}, not within 1..1048576")
        if not 1 <= self.block_bytes <= BLOCK_BYTES_MAX:
            found.append(f"block_bytes is {self.block_bytes}, not within 1..{BLOCK_BYTES_MAX}")
        if not 0 <= self.hash_block_tokens <= self.block_tokens or self.block_tokens % (self.hash_block_tokens or 1):
            found.append(f"hash_block_tokens {self.hash_block_tokens} does not divide block_tokens {self.block_tokens}")
        if not 0 <= self.rank < self.world:
            found.append(f"rank {self.rank} is not below world {self.world}")
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if isinstance(value, str) and len(value) > LAYOUT_TEXT_MAX:
                found.append(f"{name} is longer than {LAYOUT_TEXT_MAX} characters")
        return found


LAYOUT_IDENTITY: Final = (
    "model", "revision", "kv_dtype", "rank", "world", "engine", "group", "tenant", "lora", "cache_salt",
)  # fmt: skip
LAYOUT_OPTIONAL: Final = ("window_tokens", "hash_lookahead_tokens")
LAYOUT_TEXT_MAX: Final = 512
UPDATED_PREFIX: Final = "memory-"
"""The start of the ``revision`` of weights that were updated in a running engine."""
PRIVATE_PREFIX: Final = "own-"
"""The start of a ``revision`` that is unique to one engine, which therefore shares no blocks with others."""
GROUPS_ITEM: Final = "groups"
"""The name of the item of ``engine_format`` that has a digest of the layouts of all of an engine's KV cache groups."""


@functools.lru_cache(maxsize=1_024)
def namespace_of(layout: Layout) -> int:
    """Return the namespace ID of a KV cache layout. The result is memoized, because computing the ID takes as long as
    hashing a long prompt.
    """
    return layout.namespace


def layout_id(namespace: int) -> int:
    """Shorten a namespace ID to a positive number that a Prometheus sample, which is a double, holds exactly.

    As a label, the ID would add a series with every weight update.
    """
    return namespace >> 12 or 1


class NodeId(int):
    """A node's 64-bit identity; prints as 16 hexadecimal digits."""

    _text = ""

    def __str__(self) -> str:
        if not self._text:  # cached, because one response may list a thousand nodes
            self._text = f"{int(self):016x}"
        return self._text


NODE_NAME_CHARS_MAX: Final = 63
"""Maximum length of a node name in characters, equal to the maximum length of a DNS label. The limit ensures that a
node's metadata fits in one gossip datagram.
"""


def clean_node_name(name: str) -> str:
    """Truncate a node name and replace its unprintable characters, so that it is safe in logs and terminals."""
    return "".join(c if c.isprintable() else "?" for c in name[:NODE_NAME_CHARS_MAX]).strip()


def format_node(node: int, name: str = "") -> str:
    """Format a node for logs and reports as ``name (ID)``, or as the ID alone if the node has no name.

    The ID is always included because names need not be unique.
    """
    return f"{name} ({node:016x})" if name else f"{node:016x}"


def mix64(x: int) -> int:
    """Finalizer of splitmix64 (Steele, Lea, Flood 2014): a bijection on 64 bits that spreads every input bit."""
    x = (x + 0x9E3779B97F4A7C15) & MASK64
    x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & MASK64
    x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & MASK64
    return x ^ (x >> 31)


def namespace_salt(namespace: int) -> int:
    """Return the salt that is XORed into a namespace's index keys, so that one block index can hold all namespaces."""
    return mix64(namespace)


DEFAULT_TENANT: Final = "default"
"""The tenant name used for caches that have no tenant."""
