"""Tracks which of the node's blocks an engine has reported, and turns the catalog's changes into vLLM's events.

Dynamo and llm-d count a block's ``BlockStored`` events, so none may be repeated. This module performs no I/O.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
from vllm.distributed.kv_events import MEDIUM_CPU, MEDIUM_STORAGE, BlockRemoved, BlockStored
from vllm.logger import init_logger

from p2pkv.connectors.vllm.paged.events.descriptions import Description, EventHash, decode_description, decode_hashes
from p2pkv.types import Tier
from p2pkv.wire.catalog import BATCH_BLOCKS, BlockChange

logger = init_logger("vllm.p2pkv")

MEDIA: Final = {Tier.DRAM: MEDIUM_CPU, Tier.SSD: MEDIUM_STORAGE}


class _Block(msgspec.Struct, gc=False):
    tier: Tier  # GONE while the block is withdrawn
    description: bytes
    snapshot: int


class ReportedBlocks:
    """The blocks that routers believe to be on this node. It mirrors the agent's catalog, which bounds its size."""

    def __init__(self, group: int, block_tokens: int) -> None:
        self._group = group
        self._block_tokens = block_tokens
        self._blocks: dict[int, _Block] = {}  # by index hash, parents first
        self._snapshot = 0

    def descriptions(self) -> Iterator[bytes]:
        """Yield all descriptions, for an agent that has restarted."""
        return (block.description for block in self._blocks.values())

    def start_snapshot(self) -> None:
        """Mark all blocks for :meth:`remove_unlisted`. A change that lists a block removes its mark."""
        self._snapshot += 1

    def remove_unlisted(self) -> Iterator[list[Any]]:
        """Remove the marked blocks in batches, and yield the events of each."""
        blocks = list(self._blocks)
        for at in range(0, len(blocks), BATCH_BLOCKS):
            batch = blocks[at : at + BATCH_BLOCKS]
            unlisted = [block for block in batch if self._blocks[block].snapshot != self._snapshot]
            yield self.apply(BlockChange(block, Tier.GONE) for block in unlisted)

    def withdraw_all(self) -> Iterator[list[Any]]:
        """Withdraw all blocks in batches, and yield the events of each. Their descriptions stay."""
        blocks = iter(self._blocks.values())
        for _ in range(0, len(self._blocks), BATCH_BLOCKS):
            removed: defaultdict[Tier, list[EventHash]] = defaultdict(list)
            for block in itertools.islice(blocks, BATCH_BLOCKS):
                if block.tier is not Tier.GONE:
                    removed[block.tier].append(decode_hashes(block.description).block_hash)
                    block.tier = Tier.GONE
            yield self._removed(removed)

    def apply(self, changes: Iterable[BlockChange]) -> list[Any]:
        """Record the changes of one response, and return their events."""
        runs: list[tuple[Tier, list[Description]]] = []
        removed: defaultdict[Tier, list[EventHash]] = defaultdict(list)
        for change in changes:
            known = self._blocks.get(change.block)
            if known is not None and known.tier is not Tier.GONE:
                if known.tier is change.tier:
                    known.snapshot = self._snapshot
                    continue
                removed[known.tier].append(decode_hashes(known.description).block_hash)
            description = _decode(change)
            if description is None:
                self._blocks.pop(change.block, None)
                continue
            _extend_runs(runs, change.tier, description)
            self._blocks[change.block] = _Block(change.tier, change.description, self._snapshot)
        # Removals come last, because llm-d cannot resolve a parent that has left its last tier.
        return [self._stored(tier, run) for tier, run in runs] + self._removed(removed)

    def _removed(self, by_tier: Mapping[Tier, list[EventHash]]) -> list[Any]:
        return [
            BlockRemoved(block_hashes=hashes, medium=MEDIA[tier], group_idx=self._group)
            for tier, hashes in by_tier.items()
        ]

    def _stored(self, tier: Tier, run: Sequence[Description]) -> Any:
        first = run[0]
        token_ids: list[int] = []
        for block in run:
            token_ids += block.token_ids
        event = BlockStored(
            block_hashes=[block.block_hash for block in run],
            parent_block_hash=first.parent_hash,
            token_ids=token_ids,
            block_size=self._block_tokens,
            lora_id=first.lora_id,
            medium=MEDIA[tier],
            lora_name=first.lora_name,
            extra_keys=[block.extra_keys for block in run],
            group_idx=self._group,
            kv_cache_spec_kind=first.spec_kind,
        )
        if first.lookahead_token_ids is not None:
            event.lookahead_token_ids = [block.lookahead_token_ids for block in run]
        return event


def _decode(change: BlockChange) -> Description | None:
    """Return the description of a block that can be reported."""
    if change.tier not in MEDIA:
        return None
    try:
        return decode_description(change.description)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        logger.warning_once("p2pkv: KV events omit blocks that another client has described in an unknown format")
        return None


def _extend_runs(runs: list[tuple[Tier, list[Description]]], tier: Tier, block: Description) -> None:
    """Append a block to the last run of consecutive blocks if it continues that, or else start a new run."""
    if runs:
        last_tier, last_run = runs[-1]
        if last_tier is tier and last_run[-1].block_hash == block.parent_hash:
            last_run.append(block)
            return
    runs.append((tier, [block]))
