"""A vLLM worker whose GPU is simulated. Pass ``--worker-cls p2pkv_benchmarks.paced.worker.PacedWorker``."""

from __future__ import annotations

import functools
import logging
import os
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import torch
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.single_type_kv_cache_manager import MambaManager, SlidingWindowManager
from vllm.v1.kv_cache_interface import MambaSpec
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker.cpu import standalone_model_runner
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu.kv_connector import get_kv_connector
from vllm.v1.worker.utils import allocate_kv_cache

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.kv import Context
from p2pkv.bench.fleet.layouts import Kind
from p2pkv.connectors.vllm.paged import worker as connector_worker
from p2pkv_benchmarks.paced import canonical_offload, simple_offload
from p2pkv_benchmarks.paced.checkpoints import CheckpointPages, StatePages, Tables, WindowPages
from p2pkv_benchmarks.paced.host_link import HostLink
from p2pkv_benchmarks.paced.runner import Batch, PacedSteps, PendingOutput, Request, layout_of, one_process_group

log = logging.getLogger(__name__)

EXPORT_ALIGNMENT_TOKENS: Final = 64
"""The chunk size of a gated delta net's prefill kernel, which can export the state after any chunk."""


class PacedRunner(PacedSteps, standalone_model_runner.StandaloneCPUModelRunner):  # type: ignore[misc]
    """The paced model runner of the newest supported vLLM."""

    def initialize_kv_cache(self, cache: Any, *arguments: Any, **options: Any) -> None:
        """Allocate the pages, and register them with the connector."""

        def as_on_gpu(config: Any, layers: Any) -> Any:
            if config.kv_transfer_config:
                self._attach_host_link(config.kv_transfer_config.kv_connector, layers)
            return get_kv_connector(config, cache, layers, None)

        with patch.object(standalone_model_runner, "get_kv_connector", as_on_gpu):
            super().initialize_kv_cache(cache, *arguments, **options)

    def _attach_host_link(self, connector: str, layers: Any) -> None:
        (layer,) = layers.values()
        addresses = range(layer.data_ptr(), layer.data_ptr() + layer.nbytes)
        link = HostLink(float(os.environ.get(pace.HOST_COPY_VARIABLE, "inf")), addresses)
        if connector == "SimpleCPUOffloadConnector":
            simple_offload.attach(link, self.record_event)
        elif pace.HOST_COPY_VARIABLE in os.environ:
            link.attach(connector)

    def _update_requests(self, step: SchedulerOutput) -> None:
        self.kv_connector.handle_preemptions(step)
        for name in (*step.finished_req_ids, *(step.preempted_req_ids or ())):
            self._requests.pop(name, None)
        for new in step.scheduled_new_reqs:
            tokens = list(new.prefill_token_ids)
            *checkpoint_tables, pages = map(list, new.block_ids)
            self._requests[new.req_id] = Request(tokens, pages, new.num_computed_tokens, Context(), checkpoint_tables)
        known = step.scheduled_cached_reqs
        for name, computed, added in zip(known.req_ids, known.num_computed_tokens, known.new_block_ids, strict=True):
            request = self._requests[name]
            request.computed = computed
            if added:
                for table, pages in zip((*request.checkpoint_tables, request.pages), added, strict=True):
                    table.extend(pages)

    def _output(self, names: list[str], sampled: list[list[int]]) -> PendingOutput:
        output = ModelRunnerOutput(req_ids=names, sampled_token_ids=sampled)
        return PendingOutput(output, self.record_event(), self.kv_connector.transfer_results_taker())


class HybridRunner(PacedRunner):
    """A paced runner with one layer for each KV cache group of the model's layout. The groups share one pool."""

    def get_kv_cache_layer_configs(self) -> dict[str, Any]:
        """Describe the layers to vLLM's planner. The last is the model's own, with full attention."""
        (full,) = super().get_kv_cache_layer_configs().values()
        groups = layout_of(self.model_config).checkpoint_groups
        layers = [self._checkpoint_layer(full.spec)] * groups + [full]
        return {_layer_name(number): layer for number, layer in enumerate(layers)}

    def initialize_kv_cache(self, cache: Any, *_: Any, **__: Any) -> None:
        """Allocate the pages, and register them with the connector. The layers need no attention backends."""
        names = list(map(_layer_name, range(layout_of(self.model_config).checkpoint_groups + 1)))
        groups = [list(group.layer_names) for group in cache.kv_cache_groups]
        assert groups == [[name] for name in names], f"vLLM has planned other groups: {groups}"
        layers = allocate_kv_cache(cache, self.device, self.cache_config.get_resolved_kv_cache_layout())
        assert len({layer.data_ptr() for layer in layers.values()}) == 1, "the groups must share one pool"
        full = layers[names[-1]]
        self.kv_cache_config = cache
        self.kv_caches = [full]
        if self.vllm_config.kv_transfer_config:
            self._attach_host_link(self.vllm_config.kv_transfer_config.kv_connector, {names[-1]: full})
        self.kv_connector = get_kv_connector(self.vllm_config, cache, layers, None)

    @functools.cached_property
    def _checkpoints(self) -> CheckpointPages:
        raise NotImplementedError

    def _checkpoint_layer(self, full_spec: Any) -> Any:
        raise NotImplementedError

    def _init_kv_zero_meta(self) -> None:
        """Do nothing, because :meth:`_update_requests` zeroes pages itself."""

    def _update_requests(self, step: SchedulerOutput) -> None:
        super()._update_requests(step)
        if step.new_block_ids_to_zero:
            self._words[step.new_block_ids_to_zero] = 0
        if step.kv_cache_block_copies:
            sources, destinations = np.array(step.kv_cache_block_copies).T
            self._words[destinations] = self._words[sources]

    def _read_hit(self, request: Request) -> Context:
        context = super()._read_hit(request)
        if not request.computed:
            return context
        groups = self._checkpoints.wrong_groups(_tables(request), request.computed)
        if groups:
            log.error("wrong KV: the checkpoint at token %d is wrong in the groups %s", request.computed, groups)
            context.corrupt()
        return context

    def _compute(self, request: Request, new: int) -> list[int]:
        sampled = super()._compute(request, new)
        self._checkpoints.write(_tables(request), request.computed, request.computed + new)
        return sampled


class WindowRunner(HybridRunner):
    """The paced runner of a model with sliding windows."""

    @functools.cached_property
    def _checkpoints(self) -> WindowPages:
        layout = layout_of(self.model_config)
        return WindowPages(self._words, layout.checkpoint_groups, layout.window_tokens)

    def _checkpoint_layer(self, full_spec: Any) -> Any:
        return SlidingWindowManager.layer_config(full_spec, sliding_window=layout_of(self.model_config).window_tokens)


class StateRunner(HybridRunner):
    """The paced runner of a model with recurrent state. Like Qwen's on a GPU, it exports states during a prefill."""

    @functools.cached_property
    def _checkpoints(self) -> StatePages:
        return StatePages(self._words, layout_of(self.model_config).checkpoint_groups)

    def _checkpoint_layer(self, full_spec: Any) -> Any:
        shape = (full_spec.page_size_bytes // torch.float32.itemsize,)
        spec = MambaSpec(block_size=self.cache_config.block_size, shapes=(shape,), dtypes=(torch.float32,))
        return MambaManager.layer_config(
            spec,
            enable_prefix_caching=self.cache_config.enable_prefix_caching,
            num_prefill_checkpoint_blocks=1,
            prefill_checkpoint_alignment=EXPORT_ALIGNMENT_TOKENS,
        )

    def _forward(self, step: SchedulerOutput, batch: Batch) -> list[list[int]]:
        sampled = super()._forward(step, batch)
        for group, exports in (step.mamba_prefill_checkpoints or {}).items():
            for name, (offset, page) in exports.items():
                request = self._requests[name]
                self._checkpoints.export(request.pages, request.computed + offset, group, page)
        return sampled


def _layer_name(number: int) -> str:
    return f"model.layers.{number}.attn"


def _tables(request: Request) -> Tables:
    return Tables(request.checkpoint_tables, request.pages)


class PacedWorker(CPUWorker):  # type: ignore[misc]
    """vLLM's CPU worker with the :class:`PacedRunner` of the model's layout."""

    def init_device(self) -> None:
        """Create the runner. ``P2PKVConnector`` then waits for its steps and times them, as it does on a GPU."""
        hybrid_runners = {Kind.WINDOW: WindowRunner, Kind.STATE: StateRunner}
        runner = hybrid_runners.get(layout_of(self.model_config).kind, PacedRunner)
        canonical_offload.register()
        with (
            patch.object(standalone_model_runner, "StandaloneCPUModelRunner", runner),
            one_process_group(self.parallel_config.world_size),
        ):
            super().init_device()
        patch.object(connector_worker, "_HostEvent", self.model_runner.record_event).start()
