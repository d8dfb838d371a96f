"""A tensor-parallel SGLang replica: one process per rank, joined by gloo, each with SGLang's pools and radix tree.

No model runs. KV is a pseudorandom function of the prompt, position, layer and shard, so a rank can verify every byte.
"""

import contextlib
import json
import multiprocessing
import os
import traceback
import zlib
from array import array
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import MagicMock

import torch
import torch.distributed as dist

from p2pkv.testing.cell import wait_until
from p2pkv.types import Status
from tests.conformance.replicas.sglang import BACKEND, BEFORE_1_0, LINKER

# isort: split
from sglang.srt.configs.mamba_utils import Mamba2CacheParams, Mamba2StateShape
from sglang.srt.mem_cache import kv_cache_configurator, memory_pool  # noqa: F401 (or every rank imports it)
from sglang.srt.mem_cache.allocator.paged import PagedTokenToKVPoolAllocator
from sglang.srt.mem_cache.allocator.swa import SWATokenToKVPoolAllocator
from sglang.srt.mem_cache.base_prefix_cache import InitLoadBackParams, InsertParams
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import resolve_hybrid_device_pool_group
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.registry import create_unified_radix_cache
from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool
from sglang.srt.mem_cache.utils import get_storage_hash_str
from sglang.srt.runtime_context import get_context, get_parallel
from sglang.srt.sampling.sampling_params import SamplingParams

from p2pkv.connectors.sglang import replicated_heads
from p2pkv.connectors.sglang.pools import keys_of
from p2pkv.connectors.sglang.probe import probe_arguments

if BEFORE_1_0:
    from sglang.srt.managers.schedule_batch import Req
else:
    from sglang.srt.managers.req import Req

RANKS, PAGE, LAYERS, PATIENCE_S = 2, 64, 4, 100
SLOTS, WINDOW, DTYPE = 32 * PAGE, 2 * PAGE, torch.bfloat16
FULL_LAYERS, OTHER_LAYERS = [1, 3], [0, 2]  # of a hybrid model


class OneHead(NamedTuple):
    """A model with one KV head per rank: its number of heads, and the layers whose KV differs between the ranks."""

    total_heads: int
    differing_layers: tuple[int, ...] = ()


ONE_HEAD = {
    "mqa": OneHead(1),
    "gqa": OneHead(RANKS, tuple(range(LAYERS))),
    "dummy": OneHead(RANKS),  # as with dummy weights
    "irregular": OneHead(1, (LAYERS - 1,)),  # the configuration does not describe its last layer
}

# SGLang initializes these on first use. Doing so before the ranks are forked halves the time of a test.
with get_context().override_server_args(device="cpu"):
    get_storage_hash_str(RadixKey(array("q", [0])), None, page_size=1)


class Part(NamedTuple):
    """One buffer of one layer. ``pool`` is SGLang's name for the pool, and ``shard`` tells the ranks' heads apart."""

    pool: str
    layer: int
    buffer: torch.Tensor
    shard: int


class Rank:
    """One rank. ``model`` is "mha", "mla", "dsa" or in ``ONE_HEAD``, optionally followed by "+mamba" or "+swa".

    A drafter follows after a slash: "mha", "mqa", "mla", "hybrid" as Qwen3.5's, or "swa" with one layer of each kind.
    A plain "mha" or ``ONE_HEAD`` model may end with a colon and the name of its KV type.
    """

    def __init__(self, rank, connector, model, folder, options, dcp=1):
        self.rank, self.dcp, self.page, self.linked = rank, dcp, PAGE * dcp, connector == "linker"
        model, _, dtype = model.partition(":")
        self.dtype = getattr(torch, dtype) if dtype else DTYPE
        model, _, drafter = model.partition("/")
        self.attention, _, self.second = model.partition("+")
        flags = {
            "enable_unified_cache_external_linker": True,
            "unified_cache_external_linker_backend": "dynamic",
            "unified_cache_external_linker_config": LINKER | {"linker_extra_config": options},
        } if self.linked else {
            "hicache_storage_backend": "dynamic",
            "hicache_storage_backend_extra_config": json.dumps(BACKEND | options | {"prefetch_threshold": PAGE}),
            "hicache_storage_prefetch_policy": "wait_complete",
            "hicache_write_policy": "write_through",
            "hicache_io_backend": "direct",
            "hicache_mem_layout": "page_first_direct",
            "hicache_ratio": 2.0,
        }  # fmt: skip
        flags |= {"model_path": folder, "page_size": PAGE, "tp_size": RANKS, "dcp_size": dcp}
        if self.attention == "dsa":
            config = {"architectures": ["DeepseekV3ForCausalLM"], "index_topk": 1}
            flags["_model_config"] = SimpleNamespace(hf_config=config)
        self.heads = 1 if self.attention in ONE_HEAD else 2
        if self.heads == 1:
            flags["_model_config"] = _config_with(ONE_HEAD[self.attention].total_heads)
        replicated_heads._draft_config = lambda: _config_with(1 if drafter == "mqa" else RANKS)
        arguments = get_context().override_server_args(device="cpu", _mamba_cache_chunk_size=PAGE, **flags).install()
        self._for_life = contextlib.ExitStack()
        self._for_life.enter_context(
            get_parallel().override(tp_rank=rank, attn_tp_rank=rank, pp_rank=0, attn_dcp_rank=rank % dcp)
        )
        self._build_pools()
        self.parts = list(self._parts())
        self._drafts = self._build_drafter(drafter) if drafter else {}
        self._build_tree(arguments)

    def _build_pools(self):
        self.requests = memory_pool.ReqToTokenPool(4, SLOTS, "cpu", False)
        if self.second == "swa":
            self.pool = SWAKVPool(SLOTS, SLOTS, PAGE, DTYPE, self.heads, 16, OTHER_LAYERS, FULL_LAYERS, "cpu")
            self.allocator = SWATokenToKVPoolAllocator(SLOTS, SLOTS, PAGE, DTYPE, "cpu", self.pool, False)
            return
        if self.second == "mamba":
            shape = Mamba2StateShape.create(
                tp_world_size=RANKS, intermediate_size=64, n_groups=2, num_heads=4, head_dim=16, state_size=16,
                conv_kernel=4,
            )  # fmt: skip
            self.requests = memory_pool.HybridReqToTokenPool(
                size=4, mamba_size=16, mamba_spec_state_size=0, device="cpu", enable_memory_saver=False,
                cache_params=Mamba2CacheParams(shape=shape, layers=OTHER_LAYERS), mamba_layer_ids=OTHER_LAYERS,
                enable_mamba_extra_buffer=True, **{"max_context_len" if BEFORE_1_0 else "row_width": SLOTS},
            )  # fmt: skip
            self.pool = memory_pool.HybridLinearKVPool(
                SLOTS, DTYPE, PAGE, self.heads, 16, FULL_LAYERS, "cpu", self.requests.mamba_pool,
                use_mla=self.attention == "mla", kv_lora_rank=48, qk_rope_head_dim=16,
            )  # fmt: skip
        elif self.attention == "dsa":
            self.pool = memory_pool.DSATokenToKVPool(SLOTS, PAGE, 48, DTYPE, 16, LAYERS, "cpu", 128, False, 64)
        elif self.attention == "mla":
            self.pool = memory_pool.MLATokenToKVPool(SLOTS, PAGE, DTYPE, 48, 16, LAYERS, "cpu", False)
        else:
            self.pool = memory_pool.MHATokenToKVPool(SLOTS, PAGE, self.dtype, self.heads, 16, LAYERS, "cpu", False)
        self.allocator = PagedTokenToKVPoolAllocator(SLOTS * self.dcp, self.page, DTYPE, "cpu", self.pool, False)
        if self.second == "mamba" and not BEFORE_1_0:
            self.allocator.state = self.requests.state
            self.requests.state.bind_routes(self.pool.layer_router)

    def _build_drafter(self, kind):
        """Add a drafter's parts, and return its pool as SGLang passes it. It runs after the target's last layer."""
        last = LAYERS - 1
        if kind == "mla":
            pool = memory_pool.MLATokenToKVPool(SLOTS, PAGE, DTYPE, 48, 16, 1, "cpu", False)
            self.parts.append(Part("kv", last, pool.get_key_buffer(0), 0))
            return {"mtp_draft_device_pools": (pool,)}
        if kind == "hybrid":
            pool = memory_pool.HybridLinearKVPool(SLOTS, DTYPE, PAGE, 2, 16, [0], "cpu", self.requests.mamba_pool)
        elif kind == "swa":
            pool = SWAKVPool(SLOTS, SLOTS, PAGE, DTYPE, 2, 16, [1], [0], "cpu")
            self.parts += [Part("swa", last, each, self.rank) for each in pool.get_kv_buffer(1)]
        else:
            pool = memory_pool.MHATokenToKVPool(SLOTS, PAGE, DTYPE, 1, 32, 1, "cpu", False)
        self.parts += [Part("kv", last, each, 0 if kind == "mqa" else self.rank) for each in pool.get_kv_buffer(0)]
        return {"sidecar_draft_device_pools" if kind == "mha" else "mtp_draft_device_pools": (pool,)}

    def _parts(self):
        for layer in range(LAYERS):
            pool = self.second if self.second and layer in OTHER_LAYERS else "kv"
            if pool == "mamba":
                state, at = self.requests.mamba_pool.mamba_cache, self.requests.mamba_map[layer]
                yield from (Part(pool, layer, each[at], self.rank) for each in (state.temporal, *state.conv))
            elif self.attention == "mha":
                yield from (Part(pool, layer, each, self.rank) for each in self.pool.get_kv_buffer(layer))
            elif self.attention in ONE_HEAD:
                shard = self.rank if layer in ONE_HEAD[self.attention].differing_layers else 0
                yield from (Part(pool, layer, each, shard) for each in self.pool.get_kv_buffer(layer))
            else:
                yield Part(pool, layer, self.pool.get_key_buffer(layer), 0)
            if self.attention == "dsa":
                yield Part("indexer", layer, self.pool.index_k_with_scale_buffer[layer], 0)

    def _build_tree(self, arguments):
        self.params = CacheInitParams(
            False, self.requests, self.allocator, self.page,
            tp_cache_group=dist.group.WORLD, attn_tp_cache_group=dist.group.WORLD,
            enable_mamba_extra_buffer=self.second == "mamba",
            sliding_window_size=WINDOW if self.second == "swa" else None, **self._drafts,
        )  # fmt: skip
        context = SimpleNamespace(
            server_args=arguments, params=self.params, enable_hierarchical_cache=not self.linked, model_config=None,
            is_hybrid_swa=self.second == "swa", is_hybrid_ssm=self.second == "mamba",
            tp_worker=MagicMock(model_runner=SimpleNamespace(forward_stream=None)),
        )  # fmt: skip
        self.tree = tree = create_unified_radix_cache(context)
        self.p2pkv = tree.linker.cache_linker._cell if self.linked else tree.cache_controller.storage_backend._pools

    def _expected(self, tokens, slots, state, window=0):
        """Yield each part, the rows in which this rank keeps a prefix, and the bytes that belong there."""
        for number, part in enumerate(self.parts):
            positions = torch.arange(len(slots))
            if part.pool == "mamba":
                positions, rows = positions[-1:], state.view(1)
            elif part.pool == "swa":
                positions, rows = positions[-window:], self.pool.full_to_swa_index_mapping[slots[-window:]]
            elif part.pool == "indexer":
                positions, rows = positions[::PAGE], slots[::PAGE] // PAGE
            else:  # the rule by which SGLang's attention backends write under DCP
                positions = positions[positions % self.dcp == self.rank % self.dcp]
                rows = slots[positions] // self.dcp
            chance = torch.Generator().manual_seed(zlib.crc32(repr((tokens[:PAGE], number, part.shard)).encode()))
            shape = (len(tokens), *part.buffer.view(torch.uint8).shape[1:])
            yield part, rows.long(), torch.randint(1, 127, shape, generator=chance, dtype=torch.uint8)[positions]

    def warm_up(self, layers=range(LAYERS)):
        """Write a few tokens to the first free page of each pool, as SGLang's warm-up request does."""
        for number, part in enumerate(self.parts):
            if part.pool != "mamba" and part.layer in layers:
                rows = slice(1, 2) if part.pool == "indexer" else slice(PAGE, PAGE + 6)
                part.buffer.view(torch.uint8)[rows] = 1 + RANKS * number + part.shard

    def compute(self, tokens, ends):
        """Insert a prompt into the tree with a checkpoint at each of ``ends``, and wait until it is stored."""
        if self.second == "swa":
            self.allocator.swa_attn_allocator.alloc(PAGE)  # so that the two pools use different rows
            slots = self.allocator.full_attn_allocator.alloc(ends[-1])
            self.allocator.set_full_to_swa_mapping(slots, self.allocator.swa_attn_allocator.alloc(ends[-1]))
        else:
            slots = self.allocator.alloc(ends[-1])
        slots = slots.view(-1, self.page).flip(0).flatten()  # so that a reader uses other rows
        for start, end in zip([0, *ends], ends, strict=False):
            state = self.requests.mamba_allocator.alloc(1) if self.second == "mamba" else None
            for part, rows, values in self._expected(tokens, slots[:end], state):
                part.buffer.view(torch.uint8)[rows] = values
            key = RadixKey(array("q", tokens[:end]))
            self.tree.insert(InsertParams(key, slots[:end], mamba_value=state, prev_prefix_len=start))
            self._step_until(self._is_stored)

    def _is_stored(self):
        tree = self.tree
        return not (tree.linker.pending_offloads if self.linked else tree.ongoing_write_through or tree.ongoing_backup)

    def _step_until(self, condition):
        wait_until(lambda: self.tree.check_hicache_events() or condition(), "SGLang's transfers do not end")

    def look_up(self, tokens):
        """Match a new request, as the scheduler does when the request arrives and when it forms a batch."""
        tree, self.tokens = self.tree, tokens
        self.request = request = Req("request", "", array("q", tokens), SamplingParams())
        if not self.linked:
            request.init_next_round_input(tree, **probe_arguments())
            tree.prefetch_from_storage(request.cache_request_handle, request.last_host_node, array("q", tokens[:-1]))
        else:
            tree.linker.cache_linker.enqueue(tree.linker, request)
        self._step_until(lambda: tree.check_prefetch_progress(request.cache_request_handle))
        request.init_next_round_input(tree)

    def load(self):
        """Load the request's hit into the device pools, verify it, and return the number of cached tokens."""
        tree, request = self.tree, self.request
        if not request.host_hit_length:
            return 0
        cached, node = tree.init_load_back(
            InitLoadBackParams(request.best_match_node, request.host_hit_length, req=request)
        )
        seen = {}  # each buffer at the moment when the forward pass may read it
        if self.linked:
            slots, counter = tree.linker.private_load_indices[request.rid], tree.linker.layer_done_counter

            def complete(index, layer):
                seen.update({id(part): part.buffer.clone() for part in self.parts if part.layer == layer})
                type(counter).complete(counter, index, layer)

            counter.complete = complete
            tree.ready_to_load_host_cache()
            assert not tree.linker.finish_loads(), "SGLang aborts the request"
        else:
            slots = tree.tree_core.collect_full_device_indices(node, request.last_node)
            tree.ready_to_load_host_cache()
            seen = {id(part): part.buffer for part in self.parts}
        for part, rows, values in self._expected(self.tokens, slots, request.kv.mamba_pool_idx, WINDOW):
            assert torch.equal(seen[id(part)].view(torch.uint8)[rows], values), f"WRONG KV in {part[:2]}"
        return cached

    def layouts(self):
        return self.p2pkv.layouts

    def pool_descriptions(self):
        """Return how the linker, and how SGLang itself, would address some pages."""

        def describe(group):
            slots = torch.arange(self.page, 3 * self.page)
            layers = range(LAYERS)
            return group.num_layers, group.rank_replicated, [
                (each.name, id(each.device_pool), each.page_size, each.buffer_meta,
                 [each.get_prepared_layer_range_meta([0], layer) for layer in layers],
                 each.translate_indices(slots).tolist())
                for each in group.entries
            ]  # fmt: skip

        sglangs = resolve_hybrid_device_pool_group(
            kvcache=self.pool, page_size=self.page, params=self.params, components=set(self.tree.components)
        )
        return describe(self.tree.linker.cache_linker._group), describe(sglangs)

    def drop(self, rank, pool, tokens):
        """Delete one rank's block for the last page of ``tokens`` from every node."""
        if rank == self.rank:
            keys = keys_of(get_storage_hash_str(RadixKey(array("q", tokens)), None, page_size=self.page))
            assert self.p2pkv.store.delete(self.p2pkv.layouts[pool], keys[-1:]) == [Status.OK]

    def freeze_index(self, tokens):
        """Answer later lookups of a prompt with what the index says now, as an agent does before gossip arrives."""
        keys = get_storage_hash_str(RadixKey(array("q", tokens[:-1])), None, page_size=self.page)
        found = {pool: dict(zip(keys, self.p2pkv.present(pool, keys), strict=True)) for pool in self.p2pkv.layouts}
        self.p2pkv.present = lambda pool, some, prefix, **options: [found[pool][key] for key in some]


def _config_with(total_heads):
    def heads_of_rank(ranks):
        return max(1, total_heads // ranks)

    return SimpleNamespace(get_num_kv_heads=heads_of_rank, get_swa_num_kv_heads=heads_of_rank)


def _serve(pipe, rendezvous, rank, *arguments):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    try:
        dist.init_process_group("gloo", init_method=f"file://{rendezvous}", rank=rank, world_size=RANKS)
        engine = Rank(rank, *arguments)
        while True:
            method, arguments = pipe.recv()
            pipe.send((None, method(engine, *arguments)))
    except Exception:
        pipe.send((traceback.format_exc(), None))


class Replica:
    """The processes of all ranks. They are forked from a server that imports SGLang once."""

    def __init__(self, rendezvous, connector, model, folder, options_by_rank, dcp):
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__])
        self._pipes, self._processes = [], []
        for rank, options in enumerate(options_by_rank):
            ours, theirs = context.Pipe()
            arguments = (theirs, rendezvous, rank, connector, model, folder, options, dcp)
            self._pipes.append(ours)
            self._processes.append(context.Process(target=_serve, args=arguments, daemon=True))
            self._processes[-1].start()
            theirs.close()

    def call(self, method, *arguments):
        """Call a method of :class:`Rank` on all ranks concurrently, and return the results."""
        for pipe in self._pipes:
            with contextlib.suppress(BrokenPipeError):  # the rank has left its error in the pipe
                pipe.send((method, arguments))
        answers = [pipe.recv() if pipe.poll(PATIENCE_S) else ("a rank hangs", None) for pipe in self._pipes]
        if errors := [error for error, _ in answers if error]:
            raise RuntimeError("\n".join(dict.fromkeys(errors)))
        return [result for _, result in answers]

    def cached_tokens(self, tokens):
        """Serve a request, and return the length of the verified prefix on which all ranks agree."""
        self.call(Rank.look_up, tokens)
        (cached,) = set(self.call(Rank.load))
        return cached

    def close(self):
        for process in self._processes:
            process.kill()
            process.join()
