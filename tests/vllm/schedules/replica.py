"""vLLM's own engine core, scheduler and connector around the workers of the hash model."""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from vllm import SamplingParams
from vllm.config import KVTransferConfig, SpeculativeConfig
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.engine import core as engine_core
from vllm.v1.request import Request, RequestStatus

from p2pkv.connectors.vllm.paged import worker as paged_worker
from p2pkv.connectors.vllm.paged.trial_request import REQUEST_ID as TRIAL_REQUEST
from tests.vllm.engine import make_config
from tests.vllm.offloading_engine import HAS_LAYER_CONFIGS, PAGE_BYTES, WINDOWS, make_cache
from tests.vllm.paged_engine import connector
from tests.vllm.schedules import other_connector
from tests.vllm.schedules.model import NARROW_TOKENS
from tests.vllm.schedules.oracle import Oracle, Query, Resurrected
from tests.vllm.schedules.runner import Chunk
from tests.vllm.schedules.scenario import Ask, Settings
from tests.vllm.schedules.texts import IMAGE_TOKENS, TOKENS_MAX, Prompt
from tests.vllm.schedules.transfers import OffloadingTransfers, PagedTransfers, Transfers
from tests.vllm.schedules.worker import Executor, Plan, Worker, children

LOOKUP_WAIT_MS: Final = 20_000
"""Lets each lookup end in the step in which it begins, so that runs are repeatable."""

_arrivals = itertools.count()


@functools.cache
def _resolved_config(model: Path, adapter_slots: int) -> Any:
    """Return a configuration to copy from, because resolving one takes longer than a scenario."""
    arguments: dict[str, Any] = {"max_model_len": TOKENS_MAX, "max_num_seqs": 8, "enable_prefix_caching": True}
    if adapter_slots:
        arguments |= {"enable_lora": True, "max_loras": adapter_slots, "max_cpu_loras": adapter_slots}
    return make_config(model, kv_transfer_config=connector(None), async_scheduling=False, **arguments)


def _transfer_config(settings: Settings, socket: str, tenant: str) -> KVTransferConfig:
    own = connector(socket, tenant=tenant, lookup_wait_ms=LOOKUP_WAIT_MS if settings.transfer_steps else 1)
    if settings.connector == "paged":
        own["kv_connector_extra_config"] |= {"save": settings.save, "direct": False}
    else:
        pool_bytes = settings.pool_chunks * settings.chunk_blocks * PAGE_BYTES
        own["kv_connector"] = "P2PKVOffloadingConnector"
        own["kv_connector_extra_config"] |= {"blocks_per_chunk": settings.chunk_blocks, "cpu_bytes_to_use": pool_bytes}
    if settings.connector == "none":
        own = other_connector.CONFIG | {"kv_load_failure_policy": "recompute"}
    elif settings.other:
        both = [other_connector.CONFIG, own] if settings.other == "first" else [own, other_connector.CONFIG]
        own = own | {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": both}}
        del own["kv_connector_module_path"]
    return KVTransferConfig(engine_id=f"p2pkv-test-{uuid.uuid4().hex[:12]}", **own)


def _config(model: Path, settings: Settings, socket: str, tenant: str, rank: int, world_size: int) -> Any:
    config = copy.copy(_resolved_config(model, settings.adapter_slots))
    config.kv_transfer_config = _transfer_config(settings, socket, tenant)
    config.cache_config, config.scheduler_config = copy.copy(config.cache_config), copy.copy(config.scheduler_config)
    config.cache_config.prefix_cache_retention_interval = settings.retention
    config.cache_config.prefix_match_unit = settings.match_unit or None
    config.parallel_config = copy.copy(config.parallel_config)
    config.parallel_config.world_size = config.parallel_config.tensor_parallel_size = world_size
    config.parallel_config.rank = rank
    scheduler = config.scheduler_config
    scheduler.policy = "priority" if settings.priorities else "fcfs"
    scheduler.max_num_batched_tokens = scheduler.max_num_scheduled_tokens = settings.step_tokens
    scheduler.long_prefill_token_threshold = settings.chunk_tokens
    scheduler.scheduler_reserve_full_isl = settings.reserve_prompt
    scheduler.async_scheduling = settings.asynchronous
    if settings.drafts:  # set afterwards, because the CPU platform rejects it
        config.speculative_config = SpeculativeConfig(
            method="ngram",
            num_speculative_tokens=settings.drafts,
            target_model_config=config.model_config,
            target_parallel_config=config.parallel_config,
        )
    if settings.lookahead:
        config.num_hash_lookahead_tokens = 1
    return config


def _make_cache(config: Any, settings: Settings) -> Any:
    with contextlib.ExitStack() as stack:
        if settings.kernel_checkpoints:
            checkpoints = {"num_prefill_checkpoint_blocks": 1, "prefill_checkpoint_alignment": 1}
            stack.enter_context(_with_parameters(managers.MambaManager, checkpoints))
        if "drafter" in settings.kinds and HAS_LAYER_CONFIGS:
            margin = {"num_speculative_tokens": settings.drafts, "max_in_flight_steps": config.max_concurrent_batches}
            stack.enter_context(_with_parameters(managers.DFlashSlidingWindowManager, margin))
        if "narrow" in settings.kinds:
            stack.enter_context(patch.dict(WINDOWS, fine=NARROW_TOKENS))
        kinds = ["fine" if kind == "narrow" else kind for kind in settings.kinds]
        return make_cache(config, kinds, settings.pages)


def _with_parameters(manager: Any, parameters: dict[str, int]) -> Any:
    """Return a context in which the layers of a KV cache manager's class get further parameters."""
    return patch.object(manager, "layer_config", functools.partial(manager.layer_config, **parameters))


class _Core(engine_core.EngineCore):
    """An engine core with a given KV cache, which reports each reset of all caches that hold KV."""

    def __init__(self, cache: Any, on_reset: Callable[[bool], None]) -> None:
        self._cache, self._on_reset = cache, on_reset
        self.batch_queue = None

    def start(self, config: Any, executor: Executor) -> None:
        """Run vLLM's constructor."""
        # These change the whole process, which an engine normally has to itself.
        with patch.multiple(engine_core, freeze_gc_heap=lambda: None, enable_envs_cache=lambda: None):
            super().__init__(config, lambda _: executor, False)

    def _initialize_kv_caches(self, vllm_config: Any) -> Any:
        return self._cache

    def reset_prefix_cache(self, reset_running_requests: bool = False, reset_connector: bool = False) -> bool:
        if emptied := super().reset_prefix_cache(reset_running_requests, reset_connector):
            self._on_reset(reset_connector)
        return emptied


class Replica:
    """One engine. ``core`` is vLLM's ``EngineCore``, ``sockets`` has each host's agent, and statistics are added to
    ``counts``.
    """

    def __init__(
        self, number: int, settings: Settings, model: Path, sockets: Sequence[str], tenant: str, counts: Counter[str]
    ) -> None:
        self._settings, self._counts, self._steps = settings, counts, 0
        self._oracle = Oracle(number, settings, counts)
        self._allocated: set[int] = set()  # since the last step
        self.queries = {TRIAL_REQUEST: Query(TRIAL_REQUEST, Ask(number, 0, 0), (), {0})}
        host_ranks = settings.ranks[number % len(settings.ranks)]
        rank_sockets = [socket for socket in sockets for _ in range(host_ranks)]
        config = _config(model, settings, sockets[0], tenant, 0, len(rank_sockets))
        cache = _make_cache(config, settings)
        if "state" in settings.kinds and not cache.needs_kv_cache_zeroing:  # from 0.36 on, vLLM's planner sets it
            cache.needs_kv_cache_zeroing = True
        self.worker = Worker(number, settings, config, cache, self._oracle, self.queries)
        self._workers = [self.worker]
        for rank, socket in enumerate(rank_sockets[1:], 1):
            own_config = _config(model, settings, socket, tenant, rank, len(rank_sockets))
            host = paged_worker.host_id() if rank < host_ranks else socket
            with patch.object(paged_worker, "host_id", return_value=host):
                self._workers.append(Worker(number, settings, own_config, cache, self._oracle, self.queries))
        self._executor = Executor(config, self._workers, self._plan, lagging=settings.lagging)
        self.transfers = Transfers()
        self.core = _Core(cache, self._on_reset)
        self.core.start(config, self._executor)  # which may run the connector's trial request
        self._add_encoder(settings.encoder_tokens)
        self._record_allocations()
        self.transfers = self._find_transfers()
        if settings.transfer_steps:
            self._workers[-1].while_step_runs = self._pace_transfers
            self.transfers.hide_prefill_rate()
        else:
            self.transfers.release()

    @property
    def scheduler(self) -> Any:
        """vLLM's scheduler."""
        return self.core.scheduler

    @property
    def has_work(self) -> bool:
        """Whether vLLM's busy loop would run another step."""
        return self.scheduler.has_requests() or bool(self.core.batch_queue)

    def step(self) -> bool:
        """Run one iteration of vLLM's busy loop, and return whether it scheduled any token."""
        _, executed = self.core.step_fn()
        self.core.post_step(executed)
        return executed

    def add(self, ask: Ask, prompt: Prompt, adapter: Any, adapter_contents: set[int]) -> Request:
        """Queue a request. ``adapter`` is its ``LoRARequest``, or None."""
        arrival = next(_arrivals)
        features = [
            MultiModalFeatureSpec(None, "image", each.identifier, PlaceholderRange(each.offset, IMAGE_TOKENS))
            for each in prompt.images
        ]
        request = Request(
            f"request {arrival}",
            list(prompt.tokens),
            SamplingParams(max_tokens=min(ask.outputs, TOKENS_MAX - len(prompt.tokens)), ignore_eos=True),
            None,
            arrival_time=arrival,
            mm_features=features,
            lora_request=adapter,
            priority=ask.priority,
            cache_salt=str(ask.salt) if ask.salt else None,
            block_hasher=self.core.request_block_hasher,
        )
        request.other_load = ask.other
        self.queries[request.request_id] = Query(request.request_id, ask, prompt.images, adapter_contents)
        self.core.add_request(request)
        return request

    def count_if_late(self, event: str) -> None:
        """Count an event if the engine saves late."""
        if self.transfers.late_saves is not None:
            self.transfers.late_saves.count(event)

    def catch_up(self) -> None:
        """Let a lagging worker run the steps that are in flight."""
        self._executor.catch_up()

    def close(self) -> None:
        """Shut down both sides of the connector."""
        self.transfers.release()
        for worker in self._workers:
            worker.shutdown()
        self.scheduler.shutdown()

    def _add_encoder(self, tokens: int) -> None:
        """Size the scheduler's encoder cache, which vLLM derives from the processor of a real multimodal model."""
        self.scheduler.max_num_encoder_input_tokens = self.scheduler.encoder_cache_manager.cache_size = tokens
        self.scheduler.encoder_cache_manager.reset()

    def _record_allocations(self) -> None:
        pool = self.scheduler.kv_cache_manager.block_pool
        allocate = pool.get_new_blocks

        def recorded(*arguments: Any, **named: Any) -> Any:
            blocks = allocate(*arguments, **named)
            self._allocated.update(block.block_id for block in blocks)
            return blocks

        pool.get_new_blocks = recorded

    def _find_transfers(self) -> Transfers:
        if self._settings.connector == "none":
            return Transfers()
        own = 1 if self._settings.other == "first" else 0
        scheduler = children(self.scheduler.connector)[own]
        workers = [children(worker.connector)[own] for worker in self._workers]
        if self._settings.connector == "paged":
            pages = [worker.pages for worker in self._workers]
            return PagedTransfers(scheduler, workers, pages, self._oracle, self._counts, self._settings.kinds)
        return OffloadingTransfers(scheduler, workers[0], self._counts)

    def _pace_transfers(self) -> None:
        self._steps += 1
        if self._steps % self._settings.transfer_steps == 0:
            self.transfers.finish()

    def _on_reset(self, with_connector: bool) -> None:
        self.count_if_late("resets")
        if with_connector or self._settings.connector != "offloading":  # the CPU pool is vLLM's own cache
            self.catch_up()
            self._oracle.on_emptied()

    def _plan(self, planned: Any) -> Plan:
        if self.transfers.late_saves is not None:
            self.transfers.late_saves.check_step(planned)
        chunks, requests = list(self._chunks(planned)), self.scheduler.requests.values()
        waiting = [each for each in requests if each.status == RequestStatus.WAITING_FOR_REMOTE_KVS]
        hits = {each.request_id: each.num_computed_tokens for each in waiting}
        hits |= {chunk.query.name: chunk.start for chunk in chunks if chunk.admitted}
        self._check_misses(chunks)
        loading = set()
        for name, tokens in hits.items():
            tables = self.scheduler.kv_cache_manager.get_block_ids(name)
            for table, size in zip(tables, self.worker.pages.block_tokens, strict=True):
                loading.update(table[: -(-tokens // size)])
        loading.difference_update(destination for _, destination in planned.kv_cache_block_copies or ())
        allocated, self._allocated = self._allocated, set()
        self._counts.update(
            {
                "steps": 1,
                "computed tokens": planned.total_num_scheduled_tokens,
                "states from inside a step": sum(len(chunk.checkpoints) for chunk in chunks),
                "steps behind another in flight": bool(self.core.batch_queue),
                "preemptions": len(planned.preempted_req_ids or ()),
                "drafts": sum(chunk.drafts for chunk in chunks),
                "encoder runs": len(planned.scheduled_encoder_inputs),
            }
        )
        return Plan(chunks, allocated, loading & allocated, bool(requests))

    def _check_misses(self, chunks: Sequence[Chunk]) -> None:
        for chunk in chunks:
            if chunk.query.must_miss and chunk.start:
                raise Resurrected(f"{chunk.query.ask!r} has hit {chunk.start} tokens after their deletion")
            self._counts["misses of deleted prompts"] += chunk.query.must_miss
            chunk.query.must_miss = False

    def _chunks(self, planned: Any) -> Iterator[Chunk]:
        cached = planned.scheduled_cached_reqs
        resumed = getattr(cached, "resumed_req_ids", ())  # vLLM's first model runner gets them as cached requests
        changes = {new.req_id: (True, new.block_ids, new.num_computed_tokens) for new in planned.scheduled_new_reqs}
        for name, pages, start in zip(cached.req_ids, cached.new_block_ids, cached.num_computed_tokens, strict=True):
            changes[name] = name in resumed, pages or (), start
        checkpoints_by_group = getattr(planned, "mamba_prefill_checkpoints", None) or {}
        for name, count in planned.num_scheduled_tokens.items():
            request, (admitted, pages, start) = self.scheduler.requests[name], changes[name]
            drafts = len(planned.scheduled_spec_decode_tokens.get(name, ()))
            tokens = list(request.all_token_ids)
            checkpoints = {group: each[name] for group, each in checkpoints_by_group.items() if name in each}
            query, adapter = self.queries[name], request.lora_request
            yield Chunk(query, adapter, admitted, pages, tokens, start, count, drafts, checkpoints)
