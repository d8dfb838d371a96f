"""Turns of conversations on a rank of :mod:`sglang_ranks`. The GPU forgets each turn, so only the agents have hits."""

import threading
from array import array

import torch

from tests.conformance.replicas import sglang_ranks

# isort: split
from sglang.srt.mem_cache.base_prefix_cache import InsertParams
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.unified_cache.component_type import ComponentType
from sglang.srt.mem_cache.utils import get_storage_hash_str

from p2pkv.connectors.sglang.pools import keys_of


def page_names(tokens):
    """Return SGLang's keys of a prompt's whole pages."""
    page = sglang_ranks.PAGE
    return get_storage_hash_str(RadixKey(array("q", tokens[: len(tokens) // page * page])), None, page_size=page)


def keys_of_pages(tokens):
    return keys_of(page_names(tokens))


def forget(rank):
    """Empty the radix tree and the pools, as ``/flush_cache`` does."""
    rank.tree.reset()
    rank.requests.clear()
    rank.allocator.clear()


def insert(rank, tokens, ends):
    """Insert a prompt in chunks, and wait until it is stored. As in SGLang, each keeps only its last window."""
    allocator = rank.allocator.full_attn_allocator if rank.second == "swa" else rank.allocator
    slots = allocator.alloc(ends[-1])
    for start, end in zip([0, *ends], ends, strict=False):
        state = rank.requests.mamba_allocator.alloc(1) if rank.second == "mamba" else None
        key = RadixKey(array("q", tokens[:end]))
        params = InsertParams(key, slots[:end], mamba_value=state, prev_prefix_len=start)
        if rank.second == "swa":
            first = max(start, end - sglang_ranks.WINDOW)
            window = rank.allocator.swa_attn_allocator.alloc(end - first)
            rank.allocator.set_full_to_swa_mapping(slots[first:end], window)
            params.set_evicted_seqlen(ComponentType.SWA, first)
        for part, rows, values in rank._expected(tokens, slots[:end], state, sglang_ranks.WINDOW):
            part.buffer.view(values.dtype)[rows] = values
        rank.tree.insert(params)
        rank._step_until(rank._is_stored)


def insert_unfinished(rank, prompts):
    """Insert one page and its state per prompt without collecting the offloads. Return the evictable states."""
    for tokens in prompts:
        state = rank.requests.mamba_allocator.alloc(1)
        key = RadixKey(array("q", tokens[: rank.page]))
        rank.tree.insert(InsertParams(key, rank.allocator.alloc(rank.page), mamba_value=state))
    return rank.tree.mamba_evictable_size()


def collect_offloads(rank):
    rank._step_until(rank._is_stored)


def count_saved_pages(rank, tokens, ends):
    """Offload a prompt's chunks before any of them is stored, and return the number of pages that this rank copies."""
    linker = rank.tree.linker.cache_linker
    device = linker._devices["kv"]
    read = device.read
    copied = []
    all_started = threading.Event()

    def counted_read(rows, blocks):
        copied.extend(rows)
        read(rows, blocks)

    device.read = counted_read
    if rank.rank:  # the first rank then finds that the other's pages are missing
        linker._offloads._thread.submit(all_started.wait)
    slots = rank.allocator.alloc(ends[-1])
    for part, rows, values in rank._expected(tokens, slots, None):
        part.buffer.view(values.dtype)[rows] = values
    for start, end in zip([0, *ends], ends, strict=False):
        linker._offloads._prefix_checked_at = float("-inf")
        rank.tree.insert(InsertParams(RadixKey(array("q", tokens[:end])), slots[:end], prev_prefix_len=start))
    if not rank.rank:
        linker.drain_offloads()
    sglang_ranks.dist.barrier()
    all_started.set()
    rank._step_until(rank._is_stored)
    return len(copied)


def warm_up_with_difference(rank, difference):
    """Write equal random KV to the first pages. Then give the second rank another "rounding", "scale" or "head"."""
    rows = slice(sglang_ranks.PAGE, sglang_ranks.PAGE + 6)
    chance = torch.Generator().manual_seed(0)
    for part in rank.parts:
        page = part.buffer[rows].view(rank.dtype)
        values = torch.randn(page.shape, generator=chance)
        page.copy_(values)
    if rank.rank == 0:
        return
    if difference == "rounding":
        page.view(torch.uint8).view(-1)[0] ^= 1
    elif difference == "scale":
        page.copy_(values * 0.95)
    else:
        page[-1] = torch.randn(page[-1].shape, generator=chance)


def are_layouts_final(rank):
    return rank.tree.linker.cache_linker._equal_ranks.are_known


def fail_samples_on(rank, failing_rank):
    if rank.rank == failing_rank:
        rank.tree.linker.cache_linker._devices["kv"].sample = lambda rows: 1 / 0


def turn(rank, prompt, answer=(), chunk_tokens=1 << 20):
    """Serve a request in chunked prefill, generate ``answer``, and return the number of cached tokens."""
    rank.look_up(prompt)
    cached = rank.load()
    forget(rank)
    tokens = [*prompt, *answer]
    prompt_end = len(prompt) // rank.page * rank.page
    answer_end = (len(tokens) - 1) // rank.page * rank.page
    insert(rank, tokens, sorted({*range(cached + chunk_tokens, prompt_end, chunk_tokens), prompt_end, answer_end}))
    forget(rank)
    return cached
