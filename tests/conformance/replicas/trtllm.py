"""TensorRT-LLM loads only with a GPU's driver. This stands in for its base classes and makes its calls in its order."""

import copy
import itertools
import random
import sys
from types import SimpleNamespace as Fields
from unittest.mock import patch

import torch

from p2pkv.testing import BLOCK_TOKENS
from tests.conformance.replicas.common import variables
from tests.conformance.replicas.tensors import bytes_of, fill, model_folder, process_starts


class _Base:
    def __init__(self, llm_args):
        self._llm_args, self._metadata = llm_args, None

    def get_connector_meta(self):
        return self._metadata


_bases = Fields(KvCacheConnectorWorker=_Base, KvCacheConnectorScheduler=_Base)
_modules = {
    "tensorrt_llm": Fields(__version__="stand-in"),
    "tensorrt_llm._utils": Fields(mpi_rank=lambda: 0, local_mpi_size=lambda: 8),
    "tensorrt_llm._torch.pyexecutor.connectors": Fields(kv_cache_connector=_bases),
}
sys.modules.update(_modules)
from p2pkv.connectors import trtllm  # noqa: E402

for _name in _modules:
    del sys.modules[_name]


class TensorRT:
    def __init__(self, setup, ranks=1, chunk_tokens=1024, **cache):
        cache = {"max_attention_window": None, "enable_partial_reuse": False, "dtype": "auto"} | cache
        told = Fields(
            model=model_folder(setup.model, setup.revision), revision=None, load_format="auto",
            tensor_parallel_size=ranks, pipeline_parallel_size=1, context_parallel_size=1, enable_attention_dp=False,
            speculative_config=None, kv_cache_config=Fields(tokens_per_block=BLOCK_TOKENS, **cache),
        )  # fmt: skip
        self.kv = torch.zeros((ranks, 32, 2, 2, 1024 // ranks), dtype=getattr(torch, setup.dtype))
        self.chunk_tokens, self.workers, self.numbers = chunk_tokens, [], itertools.count()
        self.scheduler = trtllm.P2PKVScheduler(told)
        with variables("TRTLLM_P2PKV_", {"socket": setup.socket, "deadline_ms": setup.deadline_ms}):
            for rank in range(ranks):
                with patch.object(trtllm, "mpi_rank", return_value=rank):
                    self.workers.append(trtllm.P2PKVWorker(told))
                with process_starts():
                    self.workers[-1].register_kv_caches(self.pages_of(rank))

    def pages_of(self, rank):
        return self.kv[rank]

    def prefill(self, prompt, after_lookup=lambda: None, **fields):
        request = Fields(request_id=next(self.numbers), get_tokens=lambda beam: prompt.tokens, **fields)
        hit, later = self.scheduler.get_num_new_matched_tokens(request, 0)
        assert not later
        after_lookup()
        pages = random.Random(request.request_id).sample(range(32), len(prompt.blocks) + 1)
        self.scheduler.update_state_after_alloc(request, pages)
        total = len(prompt.tokens)
        for at, end in itertools.pairwise([*range(hit, total, self.chunk_tokens), total, total + 1]):
            told = Fields(
                request_id=request.request_id, num_scheduled_tokens=end - at, computed_position=0 if at == hit else at,
                new_block_ids=pages * (at == hit), new_tokens=prompt.tokens if at == hit else [7] * (at == total),
            )  # fmt: skip
            whole = slice(at // BLOCK_TOKENS, end // BLOCK_TOKENS)
            planned = Fields(new_requests=[told] * (at == hit), cached_requests=[told] * (at != hit))
            self._step(planned, zip(pages[whole], prompt.blocks[whole], strict=True))
        loaded = [bytes_of(self.kv[:, page]) for page in pages[: hit // BLOCK_TOKENS]]
        assert not self.scheduler.request_finished(request, pages)
        self.kv.zero_()
        for worker in self.workers:
            worker._thread.submit(bool).result()
        return loaded

    def _step(self, planned, computed):
        step = self.scheduler.build_connector_meta(planned)
        for worker in self.workers:
            worker._metadata = copy.deepcopy(step)
            worker.start_load_kv(None)
        for page, block in computed:
            fill(block, self.kv[:, page])
        for worker in self.workers:
            for layer in range(2):
                worker.wait_for_layer_load(layer, None)
                worker.save_kv_layer(layer, None)
            worker.wait_for_save(None)
            assert worker.get_finished([], []) == ([], [])

    def close(self):
        for worker in self.workers:
            worker.store.close()
