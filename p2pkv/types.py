"""The words everything else is built from: tiers, layouts, slots, endpoints.

Values only: frozen, hashable, comparable; no I/O, no clocks.
"""

from __future__ import annotations

import enum
from typing import Any, Final

import msgspec

BLOCK_HASH_BYTES_MIN: Final = 8
BLOCK_HASH_BYTES_MAX: Final = 64
"""Engines use 16 to 32 bytes; the bounds leave room without letting a peer send megabytes as a key."""

BLOCK_BYTES_MAX: Final = 1 << 30
"""Lengths have 32 bits on the wire, in the arena's directory and on disk. Chunks of Mamba hybrids exceed 200 MiB."""
CHECKSUM_BYTES: Final = 16
"""xxh3_128 in canonical (big-endian) order, as ``xxhash.xxh3_128_digest`` gives it."""

MASK64: Final = (1 << 64) - 1

VLLM_ALGORITHMS: Final = ("sha256", "sha256_cbor", "xxhash", "xxhash_cbor")
"""vLLM's recipes for block hashes, by the names of its ``--prefix-caching-hash-algo``."""

SPACE_OF_DIGESTS: Final = 1
"""The bit of a namespace that says that its block hashes are digests of vLLM's, which the index abbreviates in
their own way (``index/core/index_key.hpp``)."""


class Tier(enum.IntEnum):
    """Where a block lies, ordered by what it costs to read. GONE is only ever an event, never a place."""

    GONE = 0
    HBM = 1
    DRAM = 2
    SSD = 3
    SHARED = 4


class Status(enum.IntEnum):
    """What became of one block of a get, a put or a pull. Only OK means that bytes may be used."""

    OK = 0
    MISS = 1
    REJECTED = 2  # bytes came and failed their checksum
    TIMEOUT = 3
    UNREACHABLE = 4
    BUSY = 5
    NO_SPACE = 6
    EXISTS = 7
    LOST = 8  # the agent or the connection went away with the job in flight
    INVALID = 9
    RECOMPUTE = 10  # a peer has it, and computing it is quicker than bringing it


class Layout(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What must be equal for the bytes of two blocks with the same hash to be interchangeable.

    Two engines whose layouts differ in any field never see each other's blocks: the fingerprint of all fields is the
    :attr:`namespace`. A field that an engine cannot fill must make its connector refuse, never be guessed.

    It travels without the fields that have their default: who has never heard of one understands the layouts that do
    without it. Types are checked by :meth:`problems`, and of what comes from outside.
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
    hash_seed: str = ""  # what the chain of hashes starts from, in hexadecimal (vLLM's NONE_HASH), or a name for it
    hash_block_tokens: int = 0  # tokens per hashed block where a block is made of several; 0 = block_tokens
    engine: str = ""
    engine_format: str = ""
    group: int = 0  # KV-cache group of a hybrid model
    tenant: str = ""
    lora: str = ""
    cache_salt: str = ""
    window_tokens: int = 0  # a group that needs only so many tokens before a position (sliding window, Mamba); 0 = all
    hash_lookahead_tokens: int = 0  # tokens after a block that its hash covers too (vLLM with an EAGLE or MTP drafter)

    @property
    def namespace(self) -> int:
        """64-bit fingerprint of every field: what block hashes are qualified with, everywhere.

        Its lowest bit tells how the index abbreviates these hashes: where a namespace is known, a layout need not be.
        """
        import hashlib  # 3 ms that an engine need not pay for importing the client

        values: list[object] = [value for name, value in self.asdict().items() if name not in LAYOUT_OPTIONAL]
        values += [[name, value] for name in LAYOUT_OPTIONAL if (value := getattr(self, name))]
        digest = hashlib.blake2b(msgspec.msgpack.encode(values), digest_size=8, person=b"p2pkv 2")
        fingerprint = int.from_bytes(digest.digest(), "little") & ~SPACE_OF_DIGESTS
        return fingerprint | SPACE_OF_DIGESTS if self.hash_algo in VLLM_ALGORITHMS else fingerprint

    def asdict(self) -> dict[str, Any]:
        """Every field by its name, in order."""
        return msgspec.structs.asdict(self)

    def replace(self, **changes: Any) -> Layout:
        """The same layout but for these fields."""
        return msgspec.structs.replace(self, **changes)

    @property
    def identity(self) -> tuple[object, ...]:
        """The fields that say *which* cache this is; the others say how its bytes are laid out."""
        return tuple(getattr(self, name) for name in LAYOUT_IDENTITY)

    def conflicts(self, other: Layout) -> tuple[str, ...]:
        """Names of the fields that differ although both describe the same cache; empty when there is no conflict."""
        if self.identity != other.identity:
            return ()
        return tuple(
            name
            for name in self.__struct_fields__
            if name not in LAYOUT_IDENTITY and getattr(self, name) != getattr(other, name)
        )

    def problems(self) -> list[str]:
        """What makes this layout unusable, in words; empty when it is fine."""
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
            if isinstance(value, str) and len(value) > 512:
                found.append(f"{name} is longer than 512 characters")
        return found


LAYOUT_IDENTITY: Final = (
    "model", "revision", "kv_dtype", "rank", "world", "engine", "group", "tenant", "lora", "cache_salt",
)  # fmt: skip
LAYOUT_OPTIONAL: Final = ("window_tokens", "hash_lookahead_tokens")


class NodeId(int):
    """A node's 64-bit identity; prints as 16 hexadecimal digits."""

    _text = ""

    def __str__(self) -> str:
        if not self._text:  # once: an answer may name a thousand nodes
            self._text = f"{int(self):016x}"
        return self._text


def mix64(x: int) -> int:
    """Finalizer of splitmix64 (Steele, Lea, Flood 2014): a bijection on 64 bits that spreads every input bit."""
    x = (x + 0x9E3779B97F4A7C15) & MASK64
    x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & MASK64
    x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & MASK64
    return x ^ (x >> 31)


def namespace_salt(namespace: int) -> int:
    """What a namespace's index hashes are XORed with, so that one index serves every namespace."""
    return mix64(namespace)
