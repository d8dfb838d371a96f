"""Describes an engine's shared blocks with the fields of the events that vLLM has emitted for their GPU pages."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec
from vllm.distributed.kv_events import MEDIUM_GPU, AllBlocksCleared, BlockRemoved, BlockStored

from p2pkv.wire.catalog import BATCH_BLOCKS, BATCH_BYTES, DescribedBlock

EventHash = int | bytes
"""A block hash in vLLM's events: the digest, or by default its index hash."""
_Position = tuple[Any, int]
"""A ``BlockStored`` event, and a block's number in it."""


class Description(msgspec.Struct, array_like=True, gc=False):
    """One block's part of a ``BlockStored`` event. Engines of other releases decode it, so only append fields."""

    block_hash: EventHash
    parent_hash: EventHash | None
    token_ids: list[int]
    lora_id: int | None
    lora_name: str | None
    spec_kind: str | None
    extra_keys: tuple[Any, ...] | None
    lookahead_token_ids: list[int] | None


class Hashes(msgspec.Struct, array_like=True, gc=False):
    """The leading fields of a :class:`Description`, which are faster to decode."""

    block_hash: EventHash
    parent_hash: EventHash | None


decode_description: Final = msgspec.msgpack.Decoder(Description).decode
decode_hashes: Final = msgspec.msgpack.Decoder(Hashes).decode


def check_event_fields() -> None:
    """Raise AttributeError if vLLM has renamed a field of its events, which would otherwise fail a step."""
    stored = BlockStored([0], None, [0], 1, None, MEDIUM_GPU, None)
    _encode(stored, 0)
    for event in (stored, BlockRemoved([0], MEDIUM_GPU)):
        _ = event.block_hashes, event.group_idx, event.medium


def index_hash(block_hash: EventHash) -> int:
    """Return the number by which the agent knows a block."""
    return int.from_bytes(block_hash[-8:]) if isinstance(block_hash, bytes) else block_hash


def described_block(description: bytes) -> DescribedBlock:
    """Return an encoded description in the form that the agent takes."""
    hashes = decode_hashes(description)
    parent = None if hashes.parent_hash is None else index_hash(hashes.parent_hash)
    return DescribedBlock(index_hash(hashes.block_hash), parent, description)


def next_batch(descriptions: Iterable[bytes]) -> list[DescribedBlock]:
    """Consume as many descriptions as fit into one message."""
    batch = []
    size_bytes = 0
    for description in itertools.islice(descriptions, BATCH_BLOCKS):
        batch.append(described_block(description))
        size_bytes += len(description)
        if size_bytes >= BATCH_BYTES:
            break
    return batch


def _encode(event: Any, number: int) -> bytes | None:
    """Return the description of one of an event's blocks, or None if its request's salt or names do not fit in one."""
    lookahead = getattr(event, "lookahead_token_ids", None)  # not in vLLM 0.31
    description = Description(
        block_hash=event.block_hashes[number],
        parent_hash=event.block_hashes[number - 1] if number else event.parent_block_hash,
        token_ids=event.token_ids[number * event.block_size : (number + 1) * event.block_size],
        lora_id=event.lora_id,
        lora_name=event.lora_name,
        spec_kind=event.kv_cache_spec_kind,
        extra_keys=event.extra_keys[number] if event.extra_keys else None,
        lookahead_token_ids=lookahead[number] if lookahead else None,
    )
    try:
        encoded = msgspec.msgpack.encode(description)
    except (UnicodeError, OverflowError, TypeError):
        return None
    return encoded if len(encoded) <= BATCH_BYTES else None


class OwnBlocks:
    """The blocks of one KV cache group that this engine has yet to describe, at most two per GPU page.

    The scheduler's thread only keeps references to vLLM's events, and another thread encodes them. The tokens of a
    block that is not shared never leave the engine.
    """

    def __init__(self, group: int, block_tokens: int, pages: int) -> None:
        self._group = group
        self._block_tokens = block_tokens
        self._pages = pages
        self._unshared: dict[int, _Position] = {}  # by index hash
        self._newly_shared: list[bytes] = []
        self._lock = threading.Lock()
        self._unsent: dict[int, _Position] = {}
        self.has_agent = False
        self.dropped_blocks = 0
        """The number of blocks that the agent may hold without a description."""

    # --- on the scheduler's thread

    def on_shared(self, group: int, block_hashes: Iterable[bytes]) -> None:
        """Record that blocks are shared. Their events may follow at the end of this step."""
        if group == self._group:
            self._newly_shared += block_hashes

    def on_step(self, events: Sequence[Any]) -> None:
        """Apply the events of vLLM's prefix cache."""
        for event in events:
            if isinstance(event, AllBlocksCleared):
                self._unshared.clear()
                self._on_removed(list(self._unsent))
            elif isinstance(event, BlockStored) and self._is_own(event) and self._has_whole_blocks(event):
                positions = zip(itertools.repeat(event), itertools.count())
                self._unshared.update(zip(map(index_hash, event.block_hashes), positions, strict=False))
            elif isinstance(event, BlockRemoved) and self._is_own(event):
                self._on_removed(map(index_hash, event.block_hashes))
        with self._lock:
            for block in map(index_hash, self._newly_shared):
                if block in self._unshared:
                    self._unsent[block] = self._unshared.pop(block)
        self._newly_shared.clear()

    def _is_own(self, event: Any) -> bool:
        return bool(event.group_idx == self._group and event.medium == MEDIUM_GPU)

    def _has_whole_blocks(self, event: Any) -> bool:
        return len(event.token_ids) == len(event.block_hashes) * self._block_tokens

    def _on_removed(self, blocks: Iterable[int]) -> None:
        with self._lock:
            for block in blocks:
                self._unshared.pop(block, None)
                if block in self._unsent and len(self._unsent) > self._pages:
                    del self._unsent[block]
                    self.dropped_blocks += self.has_agent  # without one, the block was not saved either

    # --- on the other thread

    @property
    def has_unsent(self) -> bool:
        """Whether descriptions are waiting to be sent."""
        return bool(self._unsent)

    def peek(self) -> list[DescribedBlock]:
        """Return the oldest descriptions for one message. They stay queued until :meth:`confirm`."""
        with self._lock:
            oldest = list(itertools.islice(self._unsent.items(), BATCH_BLOCKS))
        return next_batch(filter(None, itertools.starmap(self._encode_or_drop, oldest)))

    def confirm(self, sent: Sequence[DescribedBlock]) -> None:
        """Forget the descriptions that the agent has received."""
        with self._lock:
            for block in sent:
                self._unsent.pop(block.block, None)

    def _encode_or_drop(self, block: int, position: _Position) -> bytes | None:
        description = _encode(*position)
        if description is None:
            with self._lock:
                self._unsent.pop(block, None)
                self.dropped_blocks += 1
        return description
