"""Tests of ``P2PKVTier`` under vLLM's own tiering manager, with real agents."""

from __future__ import annotations

import importlib
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import torch
    import vllm
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
    from vllm.v1.kv_offload import base as offload
    from vllm.v1.kv_offload.base import LookupResult, get_offload_block_hash
    from vllm.v1.kv_offload.cpu import shared_offload_region
    from vllm.v1.kv_offload.cpu.common import CPULoadStoreSpec
    from vllm.v1.kv_offload.factory import OffloadingSpecFactory
    from vllm.v1.kv_offload.tiering import base as tiering
    from vllm.v1.kv_offload.tiering import spec

    from p2pkv.connectors.vllm.common import versions
    from p2pkv.connectors.vllm.tier import manager as vllm_tier
    from p2pkv.connectors.vllm.tier.internals import DEFERS_RELEASE, HAS_ACCESS_MODE
    from tests.vllm.engine import (
        CHUNK_BYTES,
        CHUNKS,
        PATIENCE_MS,
        Engine,
        keys_of,
        make_config,
        make_kv_cache,
        make_model,
    )  # fmt: skip

from p2pkv.connectors.vllm.tier.lookup import LookupState
from p2pkv.errors import ConfigError
from tests.cluster.agents import AgentProcess, Cluster, visible

HIT, MISS = LookupResult.HIT, LookupResult.MISS

pytestmark = pytest.mark.filterwarnings("ignore")  # vLLM's own warnings, which vary by version


@pytest.fixture(scope="module")
def agents() -> Iterator[list[AgentProcess]]:
    with Cluster() as cluster:
        agents = cluster.start(2)
        cluster.connected()
        yield agents


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_model(tmp_path_factory.mktemp("models"))


@pytest.fixture
def start(model: Path) -> Iterator[Callable[..., Engine]]:
    engines: list[Engine] = []

    def make(agent: AgentProcess, **options: Any) -> Engine:
        engines.append(Engine(make_config(model, tier={"socket": agent.socket, **options})))
        return engines[-1]

    yield make
    for engine in engines:
        engine.close()


def shared(engine: Engine, agent: AgentProcess, keys: Sequence[bytes]) -> None:
    """Wait until an engine's agent knows a holder for each of these chunks."""
    (layout,) = engine.tier._layouts.values()
    visible(agent.open(layout), [get_offload_block_hash(key) for key in keys])


def test_blocks_computed_by_one_engine_load_in_another(
    start: Callable[..., Engine], agents: list[AgentProcess]
) -> None:
    a, b = start(agents[0]), start(agents[1])
    keys = keys_of(1, 3)
    first = a.request("first", keys)
    assert a.settled(first, keys) == [MISS] * 3
    a.store(first, keys, [11, 12, 13])
    a.finish(first)  # vLLM finishes requests whose blocks are still on their way to the tier
    a.idle()
    shared(b, agents[1], keys)
    second = b.request("second", keys)
    assert b.settled(second, keys) == [HIT] * 3
    assert b.contents(second, keys) == [11, 12, 13]
    b.finish(second)
    b.idle()
    assert b.manager.get_stats() is not None


def test_a_region_in_several_files_is_shared_like_any_other(
    start: Callable[..., Engine], agents: list[AgentProcess], monkeypatch: pytest.MonkeyPatch
) -> None:
    if not hasattr(spec, "REGION_SEGMENTS"):
        pytest.skip("this vLLM has one file only")
    monkeypatch.setattr(shared_offload_region, "_MIN_SEGMENT_BYTES", 3 * CHUNK_BYTES)  # a GiB otherwise
    a, b = start(agents[0]), start(agents[1])
    assert len(a.manager.primary_tier._mmap_region._segments) > 10
    keys = keys_of(2, CHUNKS)
    first = a.request("first", keys)
    a.store(first, keys, range(1, CHUNKS + 1))
    a.idle()
    shared(b, agents[1], keys)
    second = b.request("second", keys)
    assert b.settled(second, keys) == [HIT] * CHUNKS
    assert b.contents(second, keys) == list(range(1, CHUNKS + 1))


def test_hit_that_fails_to_load_is_recomputed(start: Callable[..., Engine], agents: list[AgentProcess]) -> None:
    engine = start(agents[1])
    keys = keys_of(3, 2)
    engine.store(engine.request("first", keys), keys[:1], [31])
    engine.idle()
    request = engine.request("second", keys)
    with patch.object(engine.tier._lookups, "check", return_value=LookupState.PEER):
        assert engine.lookup(request, keys) == [HIT, LookupResult.HIT_PENDING]
    assert engine.settled(request, keys) == [HIT, MISS]
    engine.finish(request)
    engine.idle()


def test_engine_works_after_a_reset(start: Callable[..., Engine], agents: list[AgentProcess]) -> None:
    engine = start(agents[0])
    keys = keys_of(4, 2)
    for value in (41, 42):
        request = engine.request(f"computes {value}", keys)
        engine.store(request, keys, [value, value])
        engine.reset()  # with the store in flight
        assert engine.found(request, keys) != [HIT] * 2
        engine.step()
        engine.finish(request)
    engine.idle()


@pytest.mark.parametrize("load_deadline_ms", [100, 3_600_000])
def test_hung_agent_holds_slots_but_not_requests(
    start: Callable[..., Engine], agents: list[AgentProcess], monkeypatch: pytest.MonkeyPatch, load_deadline_ms: int
) -> None:
    if load_deadline_ms > PATIENCE_MS:
        monkeypatch.setattr("p2pkv.connectors.vllm.common.options.CommonOptions.hang_timeout_s", 0.1)
    a = start(agents[0])
    b = start(agents[1], load_deadline_ms=load_deadline_ms, lookup_wait_ms=PATIENCE_MS)
    keys = keys_of(6 if load_deadline_ms == 100 else 66, 3)
    a.store(a.request("first", keys), keys, [61, 62, 63])
    a.idle()
    shared(b, agents[1], keys)
    request = b.request("second", keys)
    assert b.found(request, keys) == [LookupResult.HIT_PENDING] * 3  # the load is not submitted until the step ends
    agents[1].stop_tree()
    try:
        b.step()  # submits the load
        if DEFERS_RELEASE:
            assert b.settled(request, keys) == [MISS] * 3
            assert b.manager.primary_tier.num_deferred_release_chunks == 3
            b.finish(request)
        else:
            assert b.lookup(request, keys) == [LookupResult.HIT_PENDING] * 3
    finally:
        agents[1].continue_tree()
    b.idle()
    if DEFERS_RELEASE:
        assert b.manager.primary_tier.num_deferred_release_chunks == 0


def test_tier_is_callable_from_other_threads_but_requests_none(
    start: Callable[..., Engine], agents: list[AgentProcess]
) -> None:
    """vLLM polls some tiers between steps, and these look keys up in all others."""
    engine = start(agents[0])
    assert getattr(engine.manager, "_tier_poll_thread", None) is None
    keys, unknown = keys_of(7, 2), keys_of(8, 1)
    engine.store(engine.request("first", keys), keys, [71, 72])
    with ThreadPoolExecutor(1) as other:
        other.submit(engine.idle).result(30)
        assert other.submit(lambda: engine.settled(engine.request("r", unknown), unknown)).result(30) == [MISS]


@pytest.mark.parametrize("mode", ["read", "write"])
def test_access_mode_restricts_to_loads_or_stores(
    start: Callable[..., Engine], agents: list[AgentProcess], mode: str
) -> None:
    if not HAS_ACCESS_MODE:
        with pytest.raises(ConfigError, match="access_mode"):
            start(agents[0], access_mode=mode)
        return
    one, other = start(agents[0], access_mode=mode), start(agents[0])
    reads = mode == "read"
    stored, loaded = keys_of(9 + reads, 1), keys_of(11 + reads, 1)
    one.store(one.request("first", stored), stored, [91])
    one.idle()
    assert other.settled(other.request("second", stored), stored) == [MISS if reads else HIT]
    other.store(other.request("third", loaded), loaded, [92])
    other.idle()
    assert one.settled(one.request("fourth", loaded), loaded) == [HIT if reads else MISS]


def test_untested_vllm_warns() -> None:
    said: list[str] = []
    with patch.object(versions.logger, "warning_once", lambda text, *values: said.append(text % values)):
        for version in ("0.32.1", vllm.__version__, "0.35.2+cu130"):
            versions.check_version(version=version)
        assert not said
        versions.check_version(version="0.99.0")
        assert "0.99.0" in said[0]


def test_vllm_without_a_required_class_raises_config_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(tiering, "TransferJob")
    monkeypatch.delitem(sys.modules, vllm_tier.__name__)  # so that the export imports it again
    with pytest.raises(ConfigError, match=r"(?s)P2PKVTier.*TransferJob.*0\.31 to 0\.36"):
        _ = importlib.import_module("p2pkv.connectors.vllm").P2PKVTier


def test_cpu_worker_copies_blocks_given_by_address(model: Path) -> None:
    spec_of_cpus = {"spec_name": "CpuTieringOffloadingSpec", "spec_module_path": "p2pkv.connectors.vllm_cpu"}
    made = OffloadingSpecFactory.create_spec(
        build_offloading_config(make_config(model, extra=spec_of_cpus), make_kv_cache())
    )
    if not hasattr(offload, "DevicePointers"):
        pytest.skip("this vLLM names blocks by number, which tests/unit/connectors covers")
    from vllm.v1.kv_offload.pointer_utils import resolve_device_pointers

    page = made.cpu_page_size_per_worker // made.blocks_per_chunk // 2
    layers = [
        torch.arange(first, first + 8, dtype=torch.int8).repeat_interleave(page).view(8, page) for first in (0, 50)
    ]
    caches = offload.CanonicalKVCaches(
        [offload.CanonicalKVCacheTensor(layer, page) for layer in layers],
        [[offload.CanonicalKVCacheRef(0, page), offload.CanonicalKVCacheRef(1, page)]],
    )
    source, target = (
        resolve_device_pointers(offload.GPULoadStoreSpec(blocks, group_sizes=[4], block_indices=[0]), caches)
        for blocks in ([3, 1, 0, 2], [4, 5, 6, 7])
    )
    worker = made.get_worker(caches)
    worker.submit_store(1, source, CPULoadStoreSpec([5]))
    worker.submit_load(2, CPULoadStoreSpec([5]), target)
    worker.shutdown()
    assert [layer[4:, -1].tolist() for layer in layers] == [[3, 1, 0, 2], [53, 51, 50, 52]]


def test_shutdown_leaves_nothing_in_shared_memory(start: Callable[..., Engine], agents: list[AgentProcess]) -> None:
    engine = start(agents[0])
    keys = keys_of(13, 1)
    engine.store(engine.request("first", keys), keys, [1])
    path = Path(engine.manager.primary_tier._mmap_region.mmap_path)
    assert path.exists()
    engine.close()
    assert not list(path.parent.glob(path.name + "*"))
