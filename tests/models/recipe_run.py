"""Runs a recipe's command: starts it at its real size, counts a session's bytes, shares a prompt, saves one late."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from unittest.mock import MagicMock, patch

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorTransferResults
from vllm.distributed.kv_transfer.kv_connector.v1.nixl import connector as nixl
from vllm.model_executor.model_loader import utils as loader
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

from p2pkv.client import AgentClient
from p2pkv.connectors.pages import expiry, pool
from p2pkv.connectors.vllm import P2PKVConnector
from p2pkv.connectors.vllm.paged import copy_check, late_saves, worker
from tests.cluster import switched_agent
from tests.cluster.agents import FOREVER_MS, eventually, in_arena
from tests.models.recipes import Engine
from tests.models.replica import BuiltModel, Replica
from tests.models.session_bytes import check_arena, published_blocks, session_excess

KV_BYTES: Final = 100 << 30
SCALED_KV_BYTES: Final = 2 << 30
"""Per rank. Only what is written takes memory."""
PROMPT_TOKENS_MIN: Final = 3000
DEADLINE_S: Final = 60.0
PATIENT: Final = {
    "model": "scaled",  # the agent would refuse the scaled layouts beside the real ones
    "cost_aware": False,  # the simulated prefill is faster than any load
    "lookup_wait_ms": FOREVER_MS,
    "lookup_deadline_ms": FOREVER_MS,
    "load_deadline_ms": FOREVER_MS,
}
KINDS: Final = {"FullAttentionManager": "full", "SlidingWindowManager": "window", "MambaManager": "state"}


class _NixlWorker:
    """Stands in for the worker side of ``NixlConnector``. A decoder reads each prompt as soon as it is offered."""

    use_host_buffer = False

    def __init__(self, *_: object) -> None:
        self._sent: set[str] = set()

    def start_load_kv(self, metadata: Any) -> None:
        self._sent.update(metadata.reqs_to_send)

    def get_transfer_results(self) -> KVConnectorTransferResults:
        results = KVConnectorTransferResults(finished_sending=self._sent)
        self._sent = set()
        return results

    def register_kv_caches(self, *_: object) -> None:
        pass

    shutdown = register_kv_caches


class Run:
    """Fills ``findings`` step by step, so that they survive a failure. Needs a process of its own."""

    def __init__(self, engine: Engine, folder: Path, socket: str, http_port: int) -> None:
        self.findings: dict[str, Any] = {}
        self._engine = engine
        self._folder = folder
        self._checked_shapes: set[Any] = set()
        self._socket = socket
        self._http_port = http_port
        self._request_options = {"do_remote_decode": True} if engine.role == "prefill" else {}

    def run(self) -> None:
        os.environ |= self._engine.environ | {"P2PKV_SOCKET": self._socket}
        loader.record_metadata_for_reloading = lambda _: None  # a third of the time of a build
        nixl.NixlPullConnectorWorker = _NixlWorker
        sys.modules["vllm.models.kimi_k3.nvidia.ops.latent_moe_tail"] = MagicMock()  # buffers that GPUs share
        expiry.SAVE_S_MAX = late_saves.SAVE_S_MAX = pool.FLUSH_S = DEADLINE_S  # so that a busy machine loses no save
        model = BuiltModel([*self._engine.write(self._folder), *self._connectors({})])
        worker.check_copies = lambda *_: None  # it would move gigabytes
        config = model.config()
        with Replica(model, config, KV_BYTES) as real:
            self.findings["starts"] = True
            groups = _groups(real)
            self.findings["groups"] = groups
            self._wait_until_sharing(real)
            layers = real.model_executor.one_layer_of_each_kind()
            self.findings["excess"] = session_excess(real, _connector(real)._scheduler.pool, **self._request_options)

        prompt_tokens = max(PROMPT_TOKENS_MIN, max(size for _, size in groups) * 5 // 2 + 100)
        shared, postponed, other = ([first, *range(10, 9 + prompt_tokens)] for first in (1, 2, 3))
        worker.check_copies = self._check_copies_once
        longest = max(prompt_tokens + 100, config.scheduler_config.long_prefill_token_threshold)  # as vLLM requires
        scaled = [*self._connectors(PATIENT), "--max-model-len", str(longest)]
        with Replica(model, model.config(*scaled), SCALED_KV_BYTES, layers) as first:
            assert _groups(first) == groups, f"the scaled model has other KV cache groups: {_groups(first)}"
            self._wait_until_sharing(first)
            first_pool = _connector(first)._scheduler.pool
            with published_blocks(first, first_pool, passes_on=True) as blocks:
                assert self._loaded_tokens(first, shared) == 0
            assert all(publisher.flush() for publisher in _saving_publishers(first))
            check_arena(self._http_port, first_pool.layouts, blocks)
        with Replica(model, model.config(*scaled), SCALED_KV_BYTES, layers) as second:
            self._wait_until_sharing(second)
            self.findings["prompt_tokens"] = prompt_tokens
            self.findings["shared_tokens"] = self._loaded_tokens(second, shared)
            self.findings["late_tokens"] = self._save_late(second, postponed, other)

    def _check_copies_once(self, device: Any, group: Any) -> None:
        if group.shape not in self._checked_shapes:
            self._checked_shapes.add(group.shape)
            copy_check.check_copies(device, group)

    def _connectors(self, options: dict[str, Any]) -> list[str]:
        """Return the option that adds p2pkv. A ``MultiConnector`` keeps vLLM's default failure policy."""
        transfer = {"kv_connector": "P2PKVConnector", "kv_role": "kv_both", "kv_connector_extra_config": options}
        if self._engine.role:
            children = {"connectors": [{"kv_connector": "NixlConnector", **self._engine.nixl}, transfer]}
            transfer = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": children}
        return ["--kv-transfer-config", json.dumps(transfer)]

    def _wait_until_sharing(self, replica: Replica) -> None:
        failure = _connector(replica).p2pkv_failure
        if failure is not None:
            raise failure

        def is_attached() -> bool:
            replica.step()
            side = _connector(replica)._scheduler
            has_all_shards = side._agents is None or all(side._agents.nodes)
            return has_all_shards and all(publisher.connection is not None for publisher in _publishers(replica))

        eventually(is_attached, DEADLINE_S, why="the agent accepts the layouts")

    def _loaded_tokens(self, replica: Replica, prompt: list[int]) -> int:
        """Serve a prompt that the replica's own cache lacks, and return how much of it was loaded."""
        requests = _connector(replica)._scheduler.requests
        with patch.object(requests, "allocated", wraps=requests.allocated) as allocated:
            computed = replica.prefill(prompt, **self._request_options)
        loaded = sum(call.args[2] for call in allocated.call_args_list)
        assert loaded + computed <= len(prompt), "a load has failed"
        return loaded

    def _save_late(self, replica: Replica, prompt: list[int], other: list[int]) -> int:
        """Check that a prompt is not saved until another overwrites its pages. Return how much of it then loads."""
        side = _connector(replica)._scheduler
        block_pool = replica.scheduler.kv_cache_manager.block_pool
        switched_agent.set_short(self._socket, True)

        def is_reporting() -> bool:
            replica.step()
            return all(publisher.poll_saves() and publisher.is_reporting for publisher in _saving_publishers(replica))

        eventually(is_reporting, DEADLINE_S, why="all shards save late")
        # A real step takes long enough for the saves of the pages that the next steps overwrite.
        replica.after_step = lambda: _wait_for_saves(replica)
        replica.step()
        earlier = _cached(block_pool)
        self._loaded_tokens(replica, prompt)
        own = _cached(block_pool) - earlier
        positions = {block.block_hash: block.block_hash_num_tokens for block in block_pool.blocks}
        with AgentClient(self._socket) as client:
            for layout in side.pool.layouts:
                hashes = [each for each in own if get_group_id(each) == layout.group]
                if not layout.window_tokens:  # a partly filled attention page is always saved at once
                    hashes = [each for each in hashes if positions[each] % layout.block_tokens == 0]
                keys = [bytes(get_block_hash(each)) for each in hashes]
                saved = in_arena(client.open(layout), keys)
                assert saved and not any(saved), f"the pages of group {layout.group} were saved at once"
        _age(block_pool, own)
        self._loaded_tokens(replica, other)
        assert not own & _cached(block_pool), "the other prompt has not overwritten all pages"
        return self._loaded_tokens(replica, prompt)


def _connector(replica: Replica) -> Any:
    return _own(replica.scheduler.connector)


def _own(connector: Any) -> Any:
    return next(each for each in getattr(connector, "sub_connectors", [connector]) if isinstance(each, P2PKVConnector))


def _publishers(replica: Replica) -> Iterator[Any]:
    """Yield each shard's connection to the agent."""
    yield _connector(replica)._scheduler.pool
    for connector in replica.model_executor.workers:
        mirror = _own(connector).p2pkv_worker._mirror
        if mirror is not None and mirror.has_publisher:
            yield mirror._publisher


def _saving_publishers(replica: Replica) -> list[Any]:
    """Leave out the shards that equal an earlier one, and only load its blocks."""
    return [each for each in _publishers(replica) if each.groups.stored_rank is not None]


def _wait_for_saves(replica: Replica) -> None:
    publishers = _saving_publishers(replica)
    eventually(lambda: all(each.poll_saves() and each._has_reported_all() for each in publishers), DEADLINE_S)


def _groups(replica: Replica) -> list[tuple[str, int]]:
    managers = replica.scheduler.kv_cache_manager.coordinator.single_type_managers
    kinds = {(KINDS.get(type(each).__name__, type(each).__name__), each.block_size) for each in managers}
    return sorted(kinds, key=lambda kind: (kind[0], -kind[1]))


def _cached(block_pool: Any) -> set[bytes]:
    return {block.block_hash for block in block_pool.blocks if block.block_hash is not None}


def _age(block_pool: Any, hashes: set[bytes]) -> None:
    """Make vLLM reuse the pages with these hashes next, as if later prompts had filled all the others."""
    queue = block_pool.free_block_queue
    last_other = max(at for at, block in enumerate(queue.iter_blocks_after(None)) if block.block_hash not in hashes)
    blocks = block_pool.get_new_blocks(last_other + 1)
    for block in blocks:
        block.ref_cnt = 0
    queue.append_n(blocks)
