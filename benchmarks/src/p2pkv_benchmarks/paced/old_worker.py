"""The paced worker of vLLM 0.32, for caches that do not load in the newest version."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from vllm.platforms.cpu import CpuPlatform
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker import cpu_worker, gpu_model_runner
from vllm.v1.worker.gpu.kv_connector import get_kv_connector

from p2pkv.bench.fleet.kv import Context
from p2pkv.bench.fleet.layouts import Kind
from p2pkv.errors import ConfigError
from p2pkv_benchmarks.paced.runner import PacedSteps, PendingOutput, Request, layout_of, one_process_group

# The paced model runs no kernels. vLLM's search for them fails on a module that the fork server has imported early.
patch.object(CpuPlatform, "register_triton_kernel_overrides").start()


class PacedRunner(PacedSteps, cpu_worker.CPUModelRunner):  # type: ignore[misc]
    """A paced V1 model runner, which keeps a preempted request until the scheduler resumes it."""

    def initialize_kv_cache(self, cache: Any, *arguments: Any, **options: Any) -> None:
        """Allocate the pages, and register them with the connector."""
        with patch.object(gpu_model_runner, "has_kv_transfer_group", lambda: False):  # it would register them too
            super().initialize_kv_cache(cache, *arguments, **options)
        layers = dict(zip(cache.kv_cache_groups[0].layer_names, self.kv_caches, strict=True))
        self.kv_connector = get_kv_connector(self.vllm_config, layers)

    def _update_requests(self, step: SchedulerOutput) -> None:
        for name in step.finished_req_ids:
            self._requests.pop(name, None)
        for new in step.scheduled_new_reqs:
            tokens, pages = list(new.prompt_token_ids), list(new.block_ids[0])
            self._requests[new.req_id] = Request(tokens, pages, new.num_computed_tokens, Context())
        known = step.scheduled_cached_reqs
        for name, computed, added in zip(known.req_ids, known.num_computed_tokens, known.new_block_ids, strict=True):
            if name in known.resumed_req_ids:
                self._requests[name] = Request(list(known.all_token_ids[name]), [], computed, Context())
            self._requests[name].computed = computed
            self._requests[name].pages += added[0] if added else ()

    def _output(self, names: list[str], sampled: list[list[int]]) -> PendingOutput:
        indexes = {name: number for number, name in enumerate(names)}
        return PendingOutput(ModelRunnerOutput(names, indexes, sampled), self.record_event())


class PacedWorker(cpu_worker.CPUWorker):  # type: ignore[misc]
    """vLLM's CPU worker with a :class:`PacedRunner`."""

    def init_device(self) -> None:
        """Create the runner.

        Raises:
            ConfigError: the model is not dense.
        """
        kind = layout_of(self.model_config).kind
        if kind is not Kind.DENSE:
            hint = "Measure this cache with the dense layout."
            raise ConfigError("paced engines of vLLM 0.32 run only dense models", layout=kind.value, hint=hint)
        with (
            patch.object(cpu_worker, "CPUModelRunner", PacedRunner),
            one_process_group(self.parallel_config.world_size),
        ):
            super().init_device()
