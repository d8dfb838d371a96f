"""One rank of SGLang 1.0 without a model: its own pools on the GPU, and the linker that its factory creates."""

import contextlib
import time
from types import SimpleNamespace

import torch
from sglang.srt.configs.mamba_utils import KimiLinearCacheParams, KimiLinearStateShape
from sglang.srt.mem_cache import memory_pool
from sglang.srt.mem_cache.allocator.paged import PagedTokenToKVPoolAllocator
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.mem_cache.unified_cache.component_type import ComponentType
from sglang.srt.mem_cache.unified_cache.linker_factory import create_unified_cache_linker
from sglang.srt.runtime_context import get_context, get_parallel

from tests.conformance.replicas.tensors import model_folder, process_starts

DEVICE = "cuda"
FORWARD_CYCLES = 200_000_000
"""A forward pass writes its KV after about 0.1 s, which is several times as long as a copy that does not wait."""
STATE_SLOTS = 4
REQUESTS_MAX = 2


class Rank:
    """A rank whose pools have room for two prompts. ``model`` is the name of the method that creates them.

    Attributes:
        buffers: the model layer, the pool's name and a view with one row of bytes per page or state, for each buffer.
    """

    def __init__(self, exits: contextlib.ExitStack, socket, model, page_tokens, prompt_tokens):
        self.page_tokens = page_tokens
        self.prompt_pages = prompt_tokens // page_tokens
        self.buffers = []
        self.stream = torch.cuda.Stream()
        arguments = get_context().override_server_args(
            device=DEVICE,
            model_path=model_folder(model, "main"),
            page_size=page_tokens,
            # The linker asks which layers of a sparse attention model have an indexer.
            _model_config=SimpleNamespace(hf_config={"architectures": ["DeepseekV3ForCausalLM"], "index_topk": 1}),
        )
        exits.enter_context(arguments)
        exits.enter_context(get_parallel().override(tp_rank=0, attn_tp_rank=0, pp_rank=0, attn_dcp_rank=0))
        tokens = 2 * prompt_tokens
        self.requests = memory_pool.ReqToTokenPool(REQUESTS_MAX, tokens, DEVICE, False)
        pool = getattr(self, model)(tokens)
        allocator = PagedTokenToKVPoolAllocator(tokens, page_tokens, pool.dtype, DEVICE, pool, False)
        components = {ComponentType.FULL}
        self.is_recurrent = model == "recurrent"
        if self.is_recurrent:
            allocator.state = self.requests.state
            components.add(ComponentType.MAMBA)
        self.buffers.sort(key=lambda each: each[0])
        params = CacheInitParams(False, self.requests, allocator, page_tokens)
        options = {"socket": socket, "deadline_ms": 20_000}
        config = {"linker": "P2PKVLinker", "linker_module_path": "p2pkv.connectors.sglang"}
        config["linker_extra_config"] = options
        with process_starts():
            self.linker = create_unified_cache_linker(
                None, params, backend="dynamic", config=config, components=components, forward_stream=self.stream
            )
        exits.callback(self.linker.close)

    def mha(self, tokens):
        """Create the pool of Llama-3.1-8B."""
        pool = memory_pool.MHATokenToKVPool(tokens, self.page_tokens, torch.bfloat16, 8, 128, 32, DEVICE, False)
        self._add_pages(pool.k_buffer)
        self._add_pages(pool.v_buffer)
        return pool

    def mla(self, tokens):
        """Create the pool of DeepSeek-V3."""
        pool = memory_pool.MLATokenToKVPool(tokens, self.page_tokens, torch.bfloat16, 512, 64, 61, DEVICE, False)
        self._add_pages(pool.kv_buffer)
        return pool

    def dsa(self, tokens):
        """Create the pool of DeepSeek-V3.2, with its indexer."""
        pool = memory_pool.DSATokenToKVPool(
            tokens, self.page_tokens, kv_lora_rank=512, dtype=torch.float8_e4m3fn, qk_rope_head_dim=64, layer_num=61,
            device=DEVICE, index_head_dim=128, enable_memory_saver=False, kv_cache_dim=656,
        )  # fmt: skip
        self._add_pages(pool.kv_buffer)
        self._add(PoolName.KV, enumerate(pool.index_k_with_scale_buffer), rows_per_page=1)
        return pool

    def recurrent(self, tokens):
        """Create the pools of Kimi Linear 48B."""
        latent_layers = [3, 7, 11, 15, 19, 23, 26]
        layers = [layer for layer in range(27) if layer not in latent_layers]
        shape = KimiLinearStateShape.create(tp_world_size=1, num_heads=32, head_dim=128)
        self.requests = memory_pool.HybridReqToTokenPool(
            size=REQUESTS_MAX, mamba_size=STATE_SLOTS, mamba_spec_state_size=0, row_width=tokens, device=DEVICE,
            enable_memory_saver=False, cache_params=KimiLinearCacheParams(shape=shape, layers=layers),
            mamba_layer_ids=layers, enable_mamba_extra_buffer=False,
        )  # fmt: skip
        states = self.requests.mamba_pool
        pool = memory_pool.HybridLinearKVPool(
            tokens, torch.bfloat16, self.page_tokens, 1, 128, latent_layers, DEVICE, states,
            use_mla=True, kv_lora_rank=512, qk_rope_head_dim=64,
        )  # fmt: skip
        self._add(PoolName.KV, zip(latent_layers, pool.full_kv_pool.kv_buffer, strict=True), self.page_tokens)
        for part in (states.mamba_cache.temporal, *states.mamba_cache.conv):
            self._add(PoolName.MAMBA, zip(layers, part, strict=True), rows_per_page=1)
        return pool

    def _add_pages(self, buffers):
        self._add(PoolName.KV, enumerate(buffers), self.page_tokens)

    def _add(self, name, buffers_by_layer, rows_per_page):
        for layer, buffer in buffers_by_layer:
            self.buffers.append((layer, name, buffer.view(len(buffer) // rows_per_page, -1).view(torch.uint8)))

    def _allocate(self, prompt):
        """Choose random pages and a state slot. Return their rows in each buffer, and the transfers of a prompt."""
        pages = (1 + torch.randperm(2 * self.prompt_pages)[: self.prompt_pages]).to(DEVICE)
        slot = torch.randint(1, STATE_SLOTS + 1, (1,)).to(DEVICE)
        tokens = (pages[:, None] * self.page_tokens + torch.arange(self.page_tokens, device=DEVICE)).flatten()
        keys = [f"{1 + prompt * self.prompt_pages + page:064x}" for page in range(self.prompt_pages)]
        transfers = [PoolTransfer(PoolName.KV, device_indices=tokens, keys=keys)]
        if self.is_recurrent:
            policy = PoolHitPolicy.TRAILING_PAGES
            transfers.append(PoolTransfer(PoolName.MAMBA, device_indices=slot, keys=keys[-1:], hit_policy=policy))
        return [pages if name == PoolName.KV else slot for _, name, _ in self.buffers], transfers

    def _random_contents(self):
        return [torch.randint(256, each.shape, dtype=torch.uint8, device=DEVICE) for _, _, each in self.buffers]

    def _start_forward(self, contents):
        """Queue a forward pass that overwrites all pools."""
        torch.cuda.synchronize()
        with torch.cuda.stream(self.stream):
            torch.cuda._sleep(FORWARD_CYCLES)
            for (_, _, buffer), content in zip(self.buffers, contents, strict=True):
                buffer.copy_(content)

    def offload(self, prompt):
        """Offload a prompt during its forward pass. Return its KV, and the seconds from the end of that pass."""
        rows, transfers = self._allocate(prompt)
        computed = self._random_contents()
        self._start_forward(computed)
        assert self.linker.offload(transfers)
        self.stream.synchronize()
        began = time.perf_counter()
        self.linker.drain_offloads()
        seconds = time.perf_counter() - began
        assert self.linker.num_completed_offloads() == 1
        assert self.linker.pop_completed_offload(), "the offload failed"
        return [content[at] for content, at in zip(computed, rows, strict=True)], seconds

    def load(self, prompt, kv):
        """Load a prompt while an earlier forward pass still writes its pages, and compare all pools with ``kv``.

        Return the seconds from the end of that pass.
        """
        rows, transfers = self._allocate(prompt)
        expected = self._random_contents()
        seen = [torch.empty_like(each) for each in expected]
        assert self.linker.lookup("request", transfers) == [self.prompt_pages]
        assert self.linker.load("request", transfers)
        self._start_forward(expected)
        index = self.linker.start_layer_wise_loading()
        counter = self.linker.layer_done_counter
        counter.set_consumer(index)
        self.stream.synchronize()
        began = time.perf_counter()
        with torch.cuda.stream(self.stream):
            for (layer, _, buffer), copy in zip(self.buffers, seen, strict=True):
                counter.wait_until(layer)
                copy.copy_(buffer)
        assert self.linker.finish_layer_wise_loading(index), "the load failed"
        seconds = time.perf_counter() - began
        torch.cuda.synchronize()
        for content, at, loaded in zip(expected, rows, kv, strict=True):
            content[at] = loaded
        self._compare("after the load", [buffer for _, _, buffer in self.buffers], expected, rows)
        self._compare("when its layer was announced", seen, expected, rows)
        return seconds

    def _compare(self, when, contents, expected, rows):
        problems = []
        for (layer, name, _), content, wanted, at in zip(self.buffers, contents, expected, rows, strict=True):
            if not torch.equal(content, wanted):
                wrong = content != wanted
                problems.append(f"layer {layer} of {name}: {int(wrong.sum())} bytes, {int(wrong[at].sum())} loaded")
        assert not problems, f"WRONG KV {when}, in {len(problems)} of {len(rows)} buffers: {problems[:8]}"
