"""Measures the CPU time that ``P2PKVConnector`` adds to vLLM's scheduler thread for one turn of a long chat.

vLLM's real scheduler and both sides of the connector run around an executor that computes nothing. The same turns run
with a connector that only claims the same hits, and the difference is p2pkv's time, including its block pool hooks.

Run this file with vLLM's Python. It knows only the connector's public name, so it can measure any version of p2pkv.
The last line of its output is a JSON list of rows.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import itertools
import json
import random
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import torch
from vllm import SamplingParams
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.models import ModelRegistry
from vllm.platforms import CpuArchEnum
from vllm.platforms.cpu import CpuPlatform
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1 import kv_cache_interface as kv_cache
from vllm.v1.core import kv_cache_utils
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

WINDOWS: Final = {"dense": (0,), "hybrid": (0, 128)}
"""The sliding window of each KV cache group in tokens, or 0 for full attention."""
GROWTH_TOKENS: Final = 2_048
STEP_TOKENS: Final = 8_192
HEAD_SIZE: Final = 8
CHATS: Final = 4
TIMEOUT_S: Final = 60.0
MODEL: Final = {
    "architectures": ["EmptyForCausalLM"], "model_type": "llama", "hidden_size": HEAD_SIZE, "num_hidden_layers": 2,
    "num_attention_heads": 1, "vocab_size": 256, "max_position_embeddings": 1 << 24,
}  # fmt: skip


class EmptyModel(torch.nn.Module):  # type: ignore[misc]
    """The signatures by which vLLM recognizes a text generation model. It is never instantiated."""

    def __init__(self, vllm_config: Any) -> None: ...
    def forward(self, input_ids: Any, positions: Any) -> None:
        """Do nothing."""

    embed_input_ids = compute_logits = forward


class BaselineConnector(base.KVConnectorBase_V1, base.SupportsHMA):  # type: ignore[misc]
    """A connector that claims the first ``hit_tokens`` of a prompt, and loads nothing."""

    hit_tokens = 0

    def get_num_new_matched_tokens(self, request: Any, have: int) -> tuple[int, bool]:
        """Offer the rest of the hit as an asynchronous load."""
        return max(0, self.hit_tokens - have), self.hit_tokens > have

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        """Let vLLM free the pages."""
        return False, None

    def _ignore(self, *arguments: Any, **named: Any) -> None: ...

    build_connector_meta = update_state_after_alloc = _ignore
    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = _ignore


class Executor:
    """One worker in this process, which runs only its connector."""

    is_sleeping = False

    def __init__(self, config: Any, cache: Any) -> None:
        self.vllm_config = config
        self.connector = KVConnectorFactory.create_connector(config, base.KVConnectorRole.WORKER, cache)
        pages = torch.zeros(cache.num_blocks, 1, config.cache_config.block_size, 2 * HEAD_SIZE)
        self.connector.register_kv_caches({group.layer_names[0]: pages for group in cache.kv_cache_groups})

    def collective_rpc(self, method: str | Callable[..., Any], args: Sequence[Any] = ()) -> list[Any]:
        """Call a function in the worker."""
        if isinstance(method, str):
            return [None]
        with patch.object(kv_transfer_state, "_KV_CONNECTOR_AGENT", self.connector):
            return [method(SimpleNamespace(get_model=torch.nn.Identity), *args)]

    def execute_model(self, planned: Any, request: Any) -> Any:
        """Run a step. A load ends within it, so that the number of steps does not depend on the machine's speed."""
        connector, report = self.connector, KVConnectorOutput()
        loading = request.status.name == "WAITING_FOR_REMOTE_KVS"
        if isinstance(connector, BaselineConnector):
            report.finished_recving = {request.request_id} if loading else set()
        else:
            connector.bind_connector_metadata(planned.kv_connector_metadata)
            connector.handle_preemptions(planned.kv_connector_metadata)
            connector.start_load_kv(None)
            connector.wait_for_save()
            deadline = time.monotonic() + TIMEOUT_S
            while loading and not report.finished_recving:
                time.sleep(0.005)
                results = connector.get_transfer_results(set())
                report.finished_recving = results.finished_recving
                if results.failed_recving or time.monotonic() > deadline:
                    raise SystemExit("a load from the agent failed")
            report.kv_connector_worker_meta = connector.build_connector_worker_meta()
        names = list(planned.num_scheduled_tokens)
        index = [dict.fromkeys(names, 0)] * ("req_id_to_index" in ModelRunnerOutput.__annotations__)
        sampled = [[3] * (request.num_computed_tokens == request.num_tokens) for _ in names]
        return ModelRunnerOutput(names, *index, sampled_token_ids=sampled, kv_connector_output=report)


def _kv_cache(windows: Sequence[int], block_tokens: int, pages: int) -> Any:
    shape = {"block_size": block_tokens, "num_kv_heads": 1, "head_size": HEAD_SIZE, "dtype": torch.float32}
    names = [f"model.layers.{number}.self_attn.attn" for number in range(len(windows))]
    groups, page_bytes, fields = [], block_tokens * 2 * HEAD_SIZE * 4, {}
    for name, window in zip(names, windows, strict=True):
        sliding = {"sliding_window": window} if window else {}
        if hasattr(kv_cache, "KVCacheLayerConfig"):  # from vLLM 0.35 on
            manager = managers.SlidingWindowManager if window else managers.FullAttentionManager
            layer = manager.layer_config(kv_cache.AttentionSpec(**shape), **sliding)
            groups.append(kv_cache.KVCacheGroup.from_layers({name: layer}))
        else:
            spec = kv_cache.SlidingWindowSpec if window else kv_cache.FullAttentionSpec
            groups.append(kv_cache.KVCacheGroupSpec([name], spec(**shape, **sliding)))
    size = pages * page_bytes
    tensors = [
        kv_cache.KVCacheTensor(size=size, layers=[name], layer_stride=size, block_stride=page_bytes) for name in names
    ]
    if "pipeline_stages" in kv_cache.KVCacheConfig.__dataclass_fields__:  # from vLLM 0.36 on
        stage = kv_cache.KVCacheStage(page_bytes, frozenset(names))
        fields = {"global_kv_cache_groups": tuple(groups), "pipeline_stages": (stage,)}
    return kv_cache.KVCacheConfig(pages, tensors, groups, **fields)


class Engine:
    """vLLM's scheduler with pages for one chat, so that another chat evicts it."""

    def __init__(self, folder: str, connector: dict[str, Any], model: str, block_tokens: int, tokens: int) -> None:
        longest = tokens + 3 * GROWTH_TOKENS
        # vLLM 0.35 refuses an x86 processor without triton-cpu, although no kernel runs here.
        with patch.object(CpuPlatform, "get_cpu_architecture", return_value=CpuArchEnum.ARM):
            config = EngineArgs(
                model=folder, skip_tokenizer_init=True, dtype="float32", max_model_len=longest, block_size=block_tokens,
                max_num_batched_tokens=STEP_TOKENS, enable_chunked_prefill=True, enable_prefix_caching=True,
                async_scheduling=False,
                kv_transfer_config={"kv_role": "kv_both", "kv_load_failure_policy": "recompute", **connector},
            ).create_engine_config()  # fmt: skip
        config.cache_config.kv_cache_layout = "LBHNC"
        config.cache_config.num_gpu_blocks = pages = (longest + 2 * STEP_TOKENS) // block_tokens
        cache = _kv_cache(WINDOWS[model], block_tokens, pages)
        self.model_executor = Executor(config, cache)
        self.scheduler = Scheduler(config, cache, StructuredOutputManager(config), block_tokens, block_tokens)
        kv_cache_utils.init_none_hash(algorithm := get_hash_fn_by_name(config.cache_config.prefix_caching_hash_algo))
        self._hasher = kv_cache_utils.get_request_block_hasher(block_tokens, algorithm)
        self._spent_s = 0.0

    def turn(self, prompt: list[int], hit_tokens: int) -> float:
        """Serve a prompt whose first ``hit_tokens`` are cached, and return the scheduler's CPU milliseconds."""
        request = Request(uuid.uuid4().hex, prompt, SamplingParams(max_tokens=1), None, block_hasher=self._hasher)
        BaselineConnector.hit_tokens, self._spent_s, computed = hit_tokens, 0.0, 0
        scheduler, deadline = self.scheduler, time.monotonic() + TIMEOUT_S
        self._timed(scheduler.add_request, request)
        while scheduler.has_requests() and time.monotonic() < deadline:
            planned = self._timed(scheduler.schedule)
            computed += planned.total_num_scheduled_tokens
            time.sleep(0.02)  # the GPU's turn
            self._timed(scheduler.update_from_output, planned, self.model_executor.execute_model(planned, request))
        if computed != len(prompt) - hit_tokens:
            raise SystemExit(f"the engine computed {computed} tokens instead of {len(prompt) - hit_tokens}")
        return self._spent_s * 1000

    def _timed(self, call: Callable[..., Any], *arguments: Any) -> Any:
        began = time.thread_time()
        result = call(*arguments)
        self._spent_s += time.thread_time() - began
        return result

    def close(self) -> None:
        """Disconnect from the agent."""
        self.scheduler.shutdown()
        self.model_executor.connector.shutdown()


def _turns(tokens: int) -> Iterator[tuple[str, list[int], int]]:
    """Yield the kind, the prompt and the hit of each turn."""
    chats = [list(random.randbytes(tokens + 2 * GROWTH_TOKENS + 1)) for _ in range(CHATS)]
    for chat in chats:
        yield "prefill", chat[: tokens + 1], 0
    for chat in chats:
        yield "load", chat[: tokens + GROWTH_TOKENS + 1], tokens
        yield "hbm_hit", chat, tokens + GROWTH_TOKENS


def measure(folder: str, socket: str, model: str, block_tokens: int, tokens: int) -> Iterator[dict[str, Any]]:
    """Yield a row with the median times for each kind of turn."""
    # Steps take no time here, so the cost model would prefer to recompute.
    options = {"socket": socket, "revision": uuid.uuid4().hex, "cost_aware": False, "lookup_deadline_ms": 20_000}
    connectors: list[dict[str, Any]] = [
        {"kv_connector": "BaselineConnector", "kv_connector_module_path": __name__},
        {
            "kv_connector": "P2PKVConnector",
            "kv_connector_module_path": "p2pkv.connectors.vllm",
            "kv_connector_extra_config": options,
        },
    ]
    samples: dict[str, list[list[float]]] = {}
    with contextlib.ExitStack() as stack:
        engines = [
            stack.enter_context(contextlib.closing(Engine(folder, each, model, block_tokens, tokens)))
            for each in connectors
        ]
        gc.freeze()  # as vLLM does after its startup
        for kind, prompt, hit_tokens in _turns(tokens):
            samples.setdefault(kind, []).append([engine.turn(prompt, hit_tokens) for engine in engines])
            time.sleep(0.2)  # saves are batched for 0.1 s
    for kind, pairs in samples.items():
        vllm_ms, total_ms = map(statistics.median, zip(*pairs, strict=True))
        times = {"connector_ms": round(total_ms - vllm_ms, 2), "vllm_ms": round(vllm_ms, 2)}
        yield {"model": model, "block_tokens": block_tokens, "turn": kind, **times}


def main() -> None:
    """Measure both models with both block sizes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--socket", required=True, help="of an agent with an arena of 512 MiB")
    parser.add_argument("--tokens", type=int, default=98_304, help="of a prompt; a multiple of 64")
    arguments, rows = parser.parse_args(), list[dict[str, Any]]()
    ModelRegistry.register_model("EmptyForCausalLM", EmptyModel)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(MODEL))
        for model, block_tokens in itertools.product(WINDOWS, (64, 16)):
            rows += measure(folder, arguments.socket, model, block_tokens, arguments.tokens)
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
