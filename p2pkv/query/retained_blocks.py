"""Lists the blocks that a retention lease must name to keep a prompt usable, in all its KV cache groups."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from itertools import compress

from p2pkv.errors import InvalidArgument
from p2pkv.index.hashing import KEY_BYTES, index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.query.kv_groups import PromptKeys, first_retained, namespace_of, stored_layout
from p2pkv.types import Layout
from p2pkv.wire.limits import KEYS_MAX

_Part = tuple[Layout, list[bytes]]


async def blocks_to_retain(
    prompts: Sequence[PromptKeys], index: PrefixIndex, exist: Callable[[int, Sequence[bytes]], bytes]
) -> AsyncIterator[_Part]:
    """Yield a prompt's block hashes by layout, in parts that fit one message.

    Only the caches that have the prompt count, or all of them if it has not been computed yet.

    Args:
        exist: a function that takes a namespace and hashes, and returns a byte per block: 1 if the cell has it.

    Raises:
        InvalidArgument: the prompt's hashes are truncated.
    """
    for prompt in [each for each in prompts if any(index.contains_any(each.lead[1]))] or prompts:
        lead, keys = prompt.lead
        tokens = prompt.tokens or len(keys) // KEY_BYTES * lead.block_tokens
        for layout, chain in await asyncio.to_thread(_block_hashes, prompt):
            hashes = chain[first_retained(prompt.groups, layout, tokens) :]
            if layout.group != lead.group and not layout.window_tokens:  # SGLang stores few pages of some pools
                hashes = list(compress(hashes, exist(namespace_of(layout), hashes)))
            for first in range(0, len(hashes), KEYS_MAX):
                yield layout, hashes[first : first + KEYS_MAX]


def _block_hashes(prompt: PromptKeys) -> list[_Part]:
    """Return the hashes under which an engine stores a prompt's blocks, for each of its layouts."""
    assert prompt.hashes is not None
    chains = [(stored_layout(layout), hashes) for layout, hashes in prompt.hashes()]
    whole_blocks = prompt._replace(unit_keys=()).stored()
    for (layout, hashes), (_, keys) in zip(chains, whole_blocks, strict=True):
        if index_keys(namespace_of(layout), hashes) != keys:
            raise InvalidArgument(
                "cannot retain by truncated block hashes, such as the integers in vLLM's KV events",
                hint="Pass token_ids, or the full hashes in hexadecimal.",
            )
    return chains
