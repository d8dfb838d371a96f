"""Startup checks for a vLLM worker that runs one of AIBrix's connectors.

AIBrix 0.8 starts in engines that it cannot serve. Its copy kernels assume one memory layout without checking it, and
would publish wrong KV to the whole cluster under any other.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Mapping
from typing import Any, Final

import torch

from p2pkv.connectors.aibrix.requests import skip_forbidden_loads
from p2pkv.errors import ConfigError

PACKAGE: Final = "aibrix_kvcache.integration.vllm.kv_connector"
WORKERS: Final = {
    "aibrix_offloading_connector_type1": "AIBrixOffloadingConnectorWorker",  # also the base class of type 2
    "aibrix_pd_reuse_connector": "AIBrixPDReuseConnectorWorker",
}
DIMENSIONS: Final = 5
"""Dimensions of a layer's KV cache: page and K/V in either order, then token, head and channel."""


def install_worker_checks() -> None:
    """Make the imported AIBrix workers check the engine when vLLM registers its KV cache. Idempotent."""
    for module, name in WORKERS.items():
        if imported := sys.modules.get(f"{PACKAGE}.{module}"):
            _patch(getattr(imported, name))


@functools.cache
def _patch(worker_class: Any) -> None:
    register = worker_class.register_kv_caches

    def checked(worker: Any, kv_caches: Mapping[str, torch.Tensor]) -> None:
        _check_layout(kv_caches)
        _check_model_runner()
        _check_synchronization()
        register(worker, kv_caches)
        skip_forbidden_loads(worker)

    worker_class.register_kv_caches = checked


def _check_layout(kv_caches: Mapping[str, torch.Tensor]) -> None:
    for name, layer in kv_caches.items():
        if layer.dim() != DIMENSIONS or not layer.is_contiguous():
            raise ConfigError(
                f"AIBrix's kernels would copy the wrong bytes of {name}, whose KV cache has shape "
                f"{tuple(layer.shape)} and strides {layer.stride()}",
                hint="Run vLLM 0.14 to 0.25 with the NHD cache layout (--attention-backend FLASH_ATTN), or use one of "
                "p2pkv's vLLM connectors instead.",
            )


def _check_synchronization() -> None:
    from aibrix_kvcache import envs

    from p2pkv.connectors.vllm.common.introspection import find_vllm_config

    config = find_vllm_config()
    has_several_ranks = config is not None and config.parallel_config.tensor_parallel_size > 1
    if has_several_ranks and envs.VLLM_AIBRIX_SYNC_GRANULARITY != "PER_OP":
        raise ConfigError(
            "AIBrix's tensor-parallel ranks could disagree on a hit's length, and then use KV that they did not load",
            hint="Unset VLLM_AIBRIX_SYNC_GRANULARITY.",
        )


def _check_model_runner() -> None:
    from vllm import envs

    from p2pkv.connectors.vllm.common.introspection import find_vllm_config

    if getattr(find_vllm_config(), "use_v2_model_runner", envs.VLLM_USE_V2_MODEL_RUNNER):
        raise ConfigError(
            "AIBrix does not support vLLM's V2 model runner, so the engine would fail on its first request",
            hint="Set VLLM_USE_V2_MODEL_RUNNER=0.",
        )
