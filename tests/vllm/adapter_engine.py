"""Engines of both connectors whose workers load LoRA adapters with vLLM's own managers, into a model of one layer."""

import itertools
import json
from types import SimpleNamespace
from unittest.mock import patch

import torch
from safetensors.torch import save
from vllm import SamplingParams
from vllm.config import set_current_vllm_config
from vllm.distributed import parallel_state
from vllm.lora.worker_manager import LRUCacheWorkerLoRAManager
from vllm.model_executor.layers.linear import ReplicatedLinear
from vllm.model_executor.models import ModelRegistry
from vllm.model_executor.models.interfaces import SupportsLoRA
from vllm.v1.request import Request

from p2pkv.connectors.vllm.tier.internals import store_before_steps
from tests.cluster.agents import eventually
from tests.vllm import engine, paged_engine
from tests.vllm.engine import PATIENCE_MS, make_config
from tests.vllm.offloading_engine import OffloadingEngine

ARCHITECTURE = "TestLoraForCausalLM"
_names = (f"adapter request {n}" for n in itertools.count())


def write_adapter(folder, value, alpha=8):
    """Write an adapter whose weights all have one value. Existing files are overwritten in place."""
    folder.mkdir(parents=True, exist_ok=True)
    tensors = {f"base_model.model.k_proj.lora_{half}.weight": torch.full((8, 8), float(value)) for half in "AB"}
    (folder / "adapter_model.safetensors").write_bytes(save(tensors))
    (folder / "adapter_config.json").write_text(json.dumps({"r": 8, "lora_alpha": alpha, "target_modules": ["k_proj"]}))
    return str(folder)


class _Model(engine._Model, SupportsLoRA):
    def __init__(self, *, vllm_config, prefix=""):
        torch.nn.Module.__init__(self)
        self.config, self.k_proj = vllm_config.model_config.hf_config, ReplicatedLinear(8, 8, bias=False)


ModelRegistry.register_model(ARCHITECTURE, _Model)


def add_lora_manager(worker, config):
    manager = LRUCacheWorkerLoRAManager(config, torch.device("cpu"), {})
    alone = SimpleNamespace(world_size=1, rank_in_group=0)
    with set_current_vllm_config(config), patch.object(parallel_state, "_TP", alone):
        manager.create_lora_manager(_Model(vllm_config=config), config)
    worker.model_runner.lora_manager = manager
    worker.add_lora, worker.remove_lora = manager.add_adapter, manager.remove_adapter


def _activate(workers, planned, scheduler):
    adapters = {scheduler.requests[name].lora_request for name in planned.num_scheduled_tokens}
    for worker in workers:
        worker.model_runner.lora_manager.set_active_adapters(adapters, None)


class _PagedExecutor(paged_engine.Executor):
    calls = 0

    def __init__(self, config, *arguments):
        super().__init__(config, *arguments)
        for worker in self.processes:
            add_lora_manager(worker, config)

    def collective_rpc(self, method, args=()):
        self.calls += 1
        if method in ("add_lora", "remove_lora"):
            return [getattr(worker, method)(*args) for worker in self.processes]
        return super().collective_rpc(method, args=args)

    def execute_model(self, planned, scheduler, wait):
        _activate(self.processes, planned, scheduler)
        return super().execute_model(planned, scheduler, wait)


class _TierExecutor:
    is_sleeping, computed, calls = False, 0, 0

    def __init__(self, config):
        self.processes = [SimpleNamespace(model_runner=SimpleNamespace())]
        add_lora_manager(self.processes[0], config)

    def collective_rpc(self, method, args=()):
        self.calls += 1
        if method is store_before_steps:  # this worker copies no pages
            return [None]
        return [getattr(it, method)(*args) if isinstance(method, str) else method(it, *args) for it in self.processes]

    def execute_model(self, planned, scheduler):
        _activate(self.processes, planned, scheduler)
        self.computed += planned.total_num_scheduled_tokens
        return planned


class _Serving:
    def load(self, adapter):
        self.model_executor.collective_rpc("add_lora", args=(adapter,))

    def weight_of(self, adapter):
        """Return the value of an adapter's weights in the first worker."""
        manager = self.model_executor.processes[0].model_runner.lora_manager._adapter_manager
        return manager.list_adapters()[adapter.lora_int_id].loras["k_proj"].lora_a[0, 0].item()

    def new_request(self, prompt, adapter=None, max_tokens=1):
        params = SamplingParams(max_tokens=max_tokens, ignore_eos=True)
        return Request(next(_names), prompt, params, None, lora_request=adapter, block_hasher=self._hasher)

    def submit(self, *arguments, **named):
        self.scheduler.add_request(request := self.new_request(*arguments, **named))
        return request

    def step_until(self, condition):
        eventually(lambda: any(condition() or (self.step() and False) for _ in range(20)), 60)

    def finish(self):
        self.step_until(lambda: not self.scheduler.has_requests())

    def hit(self, prompt, adapter=None):
        """Serve a prompt, and return the number of its tokens that were not computed."""
        before = self.model_executor.computed
        self.submit(prompt, adapter)
        self.finish()
        return len(prompt) - (self.model_executor.computed - before)


class Paged(_Serving, paged_engine.PagedEngine):
    def __init__(self, model, socket, **arguments):
        transfer = paged_engine.connector(socket, model=str(model), direct=False, lookup_wait_ms=PATIENCE_MS)
        with patch.object(paged_engine, "Executor", _PagedExecutor):
            super().__init__(model, transfer, enable_lora=True, **arguments)


class Tier(_Serving, OffloadingEngine):
    def __init__(self, model, socket, **arguments):
        self.model_executor = _TierExecutor(make_config(model, enable_lora=True, **arguments))
        super().__init__(
            model, socket, ["full"], options={"lookup_wait_ms": PATIENCE_MS}, enable_lora=True, **arguments
        )
        schedule = self.scheduler.schedule
        self.scheduler.schedule = lambda: self.model_executor.execute_model(schedule(), self.scheduler)
