"""A vLLM worker whose GPU is simulated. Pass ``--worker-cls p2pkv.bench.paced.worker.PacedWorker``."""

from __future__ import annotations

import os
from typing import Any
from unittest.mock import patch

from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker.cpu import standalone_model_runner
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu.kv_connector import get_kv_connector

from p2pkv.bench.paced import pace, simple_offload
from p2pkv.bench.paced.host_link import HostLink
from p2pkv.bench.paced.kv import Context
from p2pkv.bench.paced.runner import PacedSteps, PendingOutput, Request, one_process_group
from p2pkv.connectors.vllm.paged import worker as connector_worker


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
            tokens, pages = list(new.prefill_token_ids), list(new.block_ids[0])
            self._requests[new.req_id] = Request(tokens, pages, new.num_computed_tokens, Context())
        known = step.scheduled_cached_reqs
        for name, computed, added in zip(known.req_ids, known.num_computed_tokens, known.new_block_ids, strict=True):
            self._requests[name].computed = computed
            self._requests[name].pages += added[0] if added else ()

    def _output(self, names: list[str], sampled: list[list[int]]) -> PendingOutput:
        output = ModelRunnerOutput(req_ids=names, sampled_token_ids=sampled)
        return PendingOutput(output, self.record_event(), self.kv_connector.transfer_results_taker())


class PacedWorker(CPUWorker):  # type: ignore[misc]
    """vLLM's CPU worker with a :class:`PacedRunner`."""

    def init_device(self) -> None:
        """Create the runner. ``P2PKVConnector`` then waits for its steps and times them, as it does on a GPU."""
        with (
            patch.object(standalone_model_runner, "StandaloneCPUModelRunner", PacedRunner),
            one_process_group(self.parallel_config.world_size),
        ):
            super().init_device()
        patch.object(connector_worker, "_HostEvent", self.model_runner.record_event).start()
