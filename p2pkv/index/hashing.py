"""Converts block hashes to index keys, the 64-bit values that identify a KV block within a namespace. This module
performs no I/O.

``core/index_key.hpp`` defines the index keys, and :mod:`p2pkv.index.vllm_hashes` computes vLLM's block hashes.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from p2pkv.errors import InvalidArgument
from p2pkv.index import _core
from p2pkv.index._core import index_keys
from p2pkv.index.vllm_hashes import LoraAdapter, VllmHasher
from p2pkv.types import DIGEST_NAMESPACE_BIT

if TYPE_CHECKING:
    from typing_extensions import Buffer

__all__ = [
    "KEY_BYTES",
    "LoraAdapter",  # re-exported with VllmHasher for programs that compute vLLM's hashes
    "ParsedHashes",
    "VllmHasher",
    "hbm_keys",
    "index_keys",
    "pack_keys",
    "parse_hashes",
    "salted",
    "unpack_keys",
]

KEY_BYTES: Final = 8

_HBM_SALT: Final = int.from_bytes(b"in HBM\0\0", "big")
"""Salt that distinguishes the index keys of KV blocks in HBM from the keys of blocks in other tiers. Namespace IDs are
also used as salts, but the probability that a namespace ID equals this value is only 2^-64.
"""


class ParsedHashes(NamedTuple):
    """A prompt's block hashes, each reduced to 64 bits and concatenated into a buffer.

    The reduction depends on the kind of namespace, so both results are kept. ``digests`` is used for namespaces whose
    block keys are vLLM's hash digests. ``others`` is used for all other namespaces.
    """

    digests: bytes
    others: bytes


def parse_hashes(hashes: Sequence[str | int]) -> ParsedHashes:
    """Parse block hashes into the concatenated 64-bit values from which block index keys are derived.

    Each hash is either a hexadecimal string that encodes 8 to 64 bytes, or an unsigned 64-bit integer. For namespaces
    whose block keys are vLLM's hash digests, an integer is treated as the integer block hash that vLLM reports in KV
    events. For other namespaces, an integer is treated as a hash of 8 little-endian bytes.

    Raises:
        InvalidArgument: a hash is malformed. The error includes the position of the hash.
    """
    return ParsedHashes(*_core.parse_hashes(hashes))


def salted(hashes: ParsedHashes, namespace: int) -> bytes:
    """Combine each block hash with the namespace ID, and return the resulting 8-byte index keys, concatenated."""
    return _core.salted(hashes.digests if namespace & DIGEST_NAMESPACE_BIT else hashes.others, namespace)


def hbm_keys(keys: Buffer) -> bytes:
    """Convert concatenated 8-byte index keys to the separate keys that the block index uses for KV blocks in GPU memory
    (HBM), as reported by an engine's KV events.

    Peers cannot read such blocks. The separate keys hide the blocks from the fetch planner and from older agents. They
    also let a node list the same block in both HBM and DRAM.
    """
    return _core.salted(keys, _HBM_SALT)


def pack_keys(keys: Iterable[int]) -> bytes:
    """Pack u64 keys in the format of the index and the wire protocol: 8 little-endian bytes each."""
    try:
        return array("Q", keys).tobytes()
    except OverflowError as error:
        raise InvalidArgument("keys must be unsigned 64-bit integers") from error


def unpack_keys(keys: Buffer) -> memoryview[int]:
    """Return a zero-copy view that exposes a buffer of concatenated 8-byte index keys as unsigned 64-bit integers."""
    view = memoryview(keys)
    if not view.c_contiguous or view.nbytes % KEY_BYTES:
        raise InvalidArgument("packed keys must be contiguous and a multiple of 8 bytes long", bytes=view.nbytes)
    return view.cast("B").cast("Q")
