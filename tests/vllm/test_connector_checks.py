"""If one of ``P2PKVConnector``'s assumptions about vLLM is broken, the engine serves without sharing, and says why."""

import abc
import sys
from functools import partial
from unittest.mock import Mock

import pytest

pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")

from tests.vllm.paged_fleet import A, B, agents, fleet, multi  # noqa: F401 (first: it silences vLLM)

# isort: split
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.v1.core import block_pool, kv_cache_utils
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import FreeKVCacheBlockQueue
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request

from p2pkv.connectors.gpu.device import HostDevice, copy_on_host
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm import P2PKVConnector
from p2pkv.connectors.vllm.common import early_hooks, introspection, source_names, transfer_config
from p2pkv.connectors.vllm.common.unsupported import ALLOCATOR_VARIABLES
from p2pkv.connectors.vllm.paged import support
from p2pkv.connectors.vllm.paged.worker import WorkerSide
from p2pkv.errors import ConfigError, InvalidArgument
from tests.cluster.agents import eventually
from tests.vllm.engine import make_config
from tests.vllm.paged_engine import connector
from tests.vllm.prompts import prompt_of
from tests.vllm.sharded_engine import ShardedEngine

# ruff: noqa: F811 (the fixtures are imported)
pytestmark = pytest.mark.filterwarnings("ignore")


def fixed(owner, name, read):
    """Return a fault that gives an attribute a fixed value, whatever is assigned to it."""
    return lambda patch: patch.setattr(owner, name, property(read, lambda *_: None), raising=False)


def bypassed(owner, *names):
    """Return a fault with which vLLM no longer calls a method through its instance, where the connector patches it."""
    return lambda patch: [fixed(owner, name, getattr(owner, name).__get__)(patch) for name in names]


def new_abstract_method(patch):
    patch.setattr(KVConnectorBase_V1, "new_hook", abc.abstractmethod(lambda self: None), raising=False)
    patch.setattr(P2PKVConnector, "__abstractmethods__", frozenset(["new_hook"]))


def moved_function(patch):
    for name in ("scheduler", "block_pool"):
        patch.delitem(sys.modules, f"p2pkv.connectors.vllm.paged.{name}")
    patch.delattr(kv_cache_utils, "get_group_id")


def other_labels(patch):
    resolve = block_pool.resolve_block_hashes
    patch.setattr(block_pool, "resolve_block_hashes", lambda *it: [each[::-1] for each in resolve(*it)])


def wrong_copy(number, change):
    """Return a fault in one copy. The two ranks of an engine each load, and then save."""

    def fault(patch):
        calls = []

        def copy(self, pages):
            runs = pages.runs()
            calls.append(runs)
            copy_on_host(change(runs) if len(calls) == number else runs)

        patch.setattr(HostDevice, "copy", copy)

    return fault


FAULTS = {
    "new abstract method": ("connector_interface", new_abstract_method),
    "renamed hook": ("connector_interface", lambda patch: patch.delattr(KVConnectorBase_V1, "handle_preemptions")),
    "moved function": ("imports", moved_function),
    "moved names": ("private_names", lambda patch: patch.setattr(source_names, "PACKAGE", source_names.PACKAGE / "v1")),
    "deeper call stack": ("engine_core", lambda patch: patch.setattr(introspection, "FRAMES_MAX", 1)),
    "policy read earlier": ("failure_policy", fixed(Scheduler, "recompute_kv_load_failures", lambda _: False)),
    "removed field": ("scheduler_fields", fixed(Request, "kv_hints", None)),
    "logprobs may load": ("scheduler_fields", fixed(Request, "skip_reading_external_kv", lambda _: False)),
    "new manager": ("cache_managers", lambda patch: patch.setattr(support, "MANAGERS", ())),
    "first worker elsewhere": (
        "worker_placement",
        lambda patch: patch.setattr("p2pkv.connectors.vllm.paged.attach.host_id", lambda: "the head node"),
    ),
    "allocation": ("block_pool", bypassed(BlockPool, "get_new_blocks")),
    "hashing": ("block_pool", bypassed(BlockPool, "cache_full_blocks")),
    "eviction": ("block_pool", bypassed(BlockPool, "_remove_cached_block_hashes")),
    "reset": ("block_pool", bypassed(BlockPool, "reset_prefix_cache")),
    "freeing cached pages": ("block_pool", bypassed(FreeKVCacheBlockQueue, "append_n")),
    "freeing other pages": ("block_pool", bypassed(FreeKVCacheBlockQueue, "prepend_n")),
    "labels": ("block_pool", other_labels),
    "swapped arguments": ("page_copy", wrong_copy(1, lambda runs: runs[:, (1, 0, 2)])),
    "short save": ("page_copy", wrong_copy(2, lambda runs: runs - (0, 0, 8))),
    "second rank fails": ("page_copy", wrong_copy(3, lambda runs: 1 / 0)),
}


def watch_gauge(engine):
    """Return a function that reads the engine's gauge for a check."""
    own, registry = engine.scheduler.connector, CollectorRegistry()
    kinds = {kind: partial(kind, registry=registry) for kind in (Counter, Gauge, Histogram)}
    metrics = own.build_prom_metrics(engine.model_executor.vllm_config, kinds, ["engine"], {0: ["0"]})
    take = own.get_kv_connector_stats
    own.get_kv_connector_stats = lambda: metrics.observe(stats.data) if (stats := take()) else None
    return lambda check: registry.get_sample_value("vllm:p2pkv_sharing_disabled", {"engine": "0", "check": check})


def expect_no_sharing(fleet, healthy, broken, gauge, check):
    broken.computes()
    assert gauge(check) == 1
    assert broken.computes(fleet.computed_by(healthy)) == 165
    assert broken.computes(prompt := prompt_of()) == 165
    assert fleet.seen(prompt) == 0
    engine_id = broken.model_executor.vllm_config.kv_transfer_config.engine_id
    finding = f"in vllm {engine_id}, because the check {check} failed"
    eventually(lambda: finding in fleet.agents[B].http("/v1/status")[1].decode())


@pytest.mark.parametrize("fault", FAULTS)
def test_failed_startup_check_turns_sharing_off(fleet, monkeypatch, fault):
    (check, inject), a = FAULTS[fault], fleet.start(A)
    with monkeypatch.context() as patch:
        inject(patch)
        b = fleet.start(B, ranks=2)
        gauge = watch_gauge(b)
        b.computes()
        assert gauge(check) == 1, "before the first request"
        assert b.computes(prompt_of()) == 165
    b.scheduler.recompute_kv_load_failures = False  # one fault has discarded vLLM's own assignment
    expect_no_sharing(fleet, a, b, gauge, check)
    assert b.pool.get_num_free_blocks() == 63
    workers = [f'p2pkv_hbm_workers{{way="{way}"}}' for way in ("direct", "staged")]
    eventually(lambda: [sum(map(agent.metric, workers)) for agent in fleet.agents] == [1, 0])


UNSUPPORTED = {
    "--no-enable-prefix-caching": {"enable_prefix_caching": False},
    "PYTHONHASHSEED": {"prefix_caching_hash_algo": "xxhash"},
}


@pytest.mark.parametrize("named", UNSUPPORTED)
def test_unsupported_engine_serves_without_sharing(fleet, monkeypatch, named):
    with monkeypatch.context() as patch:
        patch.delenv("PYTHONHASHSEED", raising=False)
        b = fleet.start(B, ranks=2, **UNSUPPORTED[named])
    a = fleet.start(A)  # last, because vLLM keeps one hash seed for the whole process
    expect_no_sharing(fleet, a, b, watch_gauge(b), "unsupported")
    assert named in fleet.agents[B].http("/v1/status")[1].decode()


@pytest.mark.parametrize("error", [ConfigError("a page is not contiguous"), InvalidArgument("it isolates tenants")])
def test_worker_that_cannot_attach_turns_sharing_off(fleet, monkeypatch, error):
    a = fleet.start(A)
    monkeypatch.setattr(WorkerSide, "attach", Mock(side_effect=error))
    b = fleet.start(B, ranks=2)
    expect_no_sharing(fleet, a, b, watch_gauge(b), "unsupported")


def test_connector_that_vllm_replaces_is_logged(fleet, monkeypatch):
    early_hooks.install()
    monkeypatch.setattr(early_hooks, "logger", Mock())
    transfer = {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
    make_config(fleet.model, kv_transfer_config=transfer)
    early_hooks.logger.error.assert_not_called()
    config = make_config(fleet.model, kv_transfer_config=transfer, kv_offloading_size=1)
    assert config.kv_transfer_config.kv_connector != "P2PKVConnector"
    assert "--kv-offloading-size" in str(early_hooks.logger.error.call_args)


def failing_multi(transfer):
    return multi(transfer) | {"kv_load_failure_policy": "fail"}


def test_multi_connector_recomputes_failed_loads_by_default(fleet):
    prompt = fleet.computed_by(fleet.start(A))
    b = fleet.start(B, around=failing_multi)
    assert b.scheduler.recompute_kv_load_failures
    assert b.computes(prompt) == 5


def test_multi_connector_that_fails_requests_does_not_load(fleet, monkeypatch):
    prompt = fleet.computed_by(fleet.start(A))
    monkeypatch.setattr(transfer_config, "_recompute_failed_loads", Mock())
    assert fleet.start(B, around=failing_multi).computes(prompt) == 165


@pytest.mark.parametrize("variable", ALLOCATOR_VARIABLES)
def test_pages_that_the_allocator_may_remap_are_shared_but_never_registered(fleet, monkeypatch, variable):
    monkeypatch.setenv(variable, "max_split_size_mb:512,expandable_segments:True")
    created = Mock(wraps=PageWorker)
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.worker.PageWorker", created)
    a, b = fleet.start(A), fleet.start(B)
    assert b.computes(fleet.computed_by(a)) == 5
    assert [call.kwargs["allocations"] for call in created.call_args_list] == [[], []]


def test_vllm_still_refuses_expandable_segments_for_other_connectors(fleet, monkeypatch):
    def beside_nixl(transfer):
        both = multi(transfer)
        both["kv_connector_extra_config"]["connectors"].append({"kv_connector": "NixlConnector", "kv_role": "kv_both"})
        return both

    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
    with pytest.raises(ValueError, match="expandable_segments"):
        fleet.start(A, around=beside_nixl)


def test_failed_check_leaves_a_multi_connector_working(fleet, monkeypatch):
    prompt = fleet.computed_by(fleet.start(A))
    FAULTS["short save"][1](monkeypatch)
    assert fleet.start(B, around=multi).computes(prompt) == 165


def test_startup_checks_leave_no_trace(fleet):
    b = fleet.start(B, windows=(None, 40), kv_events_config={"enable_kv_cache_events": True, "publisher": "null"})
    assert b.pool.enable_kv_cache_events and not b.pool.take_events()
    assert not b.model_executor.kv.ranks.any()
    assert b.pool.get_num_free_blocks() == 63
    assert not any(block.block_hash for block in b.pool.blocks)


def test_page_that_loses_its_hash_unnoticed_is_never_published(fleet):
    a, b = fleet.start(A), fleet.start(B, {"lookup_wait_ms": 20_000})
    gauge, earlier, request = watch_gauge(b), fleet.computed_by(b), b.add(prompt_of())
    planned = b.scheduler.schedule()
    page = b.scheduler.kv_cache_manager.get_blocks(request.request_id).blocks[0][3]
    BlockPool._remove_cached_block_hashes(b.pool, page)
    b.step(planned)
    expect_no_sharing(fleet, a, b, gauge, "block_pool")
    assert a.computes(earlier) == 165


def test_page_that_is_reused_unnoticed_is_withdrawn_before_its_step(fleet):
    a, b = fleet.start(A), fleet.start(B, blocks=12)
    gauge, earlier = watch_gauge(b), fleet.computed_by(b)
    del b.pool.get_new_blocks, b.pool._remove_cached_block_hashes
    b.computes(prompt_of())
    assert a.computes(earlier) == 165
    expect_no_sharing(fleet, a, b, gauge, "block_pool")


def test_hit_that_vllm_shortens_to_the_middle_of_a_block_is_recomputed(fleet, monkeypatch):
    a, b = fleet.start(A), fleet.start(B)
    find = b.scheduler.connector.get_num_new_matched_tokens

    def shortened(*arguments):
        tokens, asynchronous = find(*arguments)
        return tokens and tokens - 3, asynchronous

    monkeypatch.setattr(b.scheduler.connector, "get_num_new_matched_tokens", shortened)
    assert b.computes(fleet.computed_by(a)) == 165


def test_shard_whose_runner_skips_the_pool_update_turns_sharing_off(fleet):
    sockets = [agent.socket for agent in fleet.agents]
    fleet.engines.append(engine := ShardedEngine(fleet.model, connector(sockets[0], model=fleet.name), sockets))
    gauge, executor = watch_gauge(engine), engine.model_executor
    executor.processes[1].model_runner.execute_model = lambda planned: None
    assert engine.computes(prompt := prompt_of()) == 165
    assert gauge("step_order") == 1
    assert engine.scheduler.reset_prefix_cache()
    assert engine.computes(prompt) == 165
