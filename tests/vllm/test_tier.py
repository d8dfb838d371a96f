"""The tier under vLLM's own tiering manager, beside real agents."""

from __future__ import annotations

import importlib.util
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
    from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope
    from vllm.v1.kv_offload import base as offload
    from vllm.v1.kv_offload.base import LookupResult, get_offload_block_hash
    from vllm.v1.kv_offload.cpu import shared_offload_region
    from vllm.v1.kv_offload.cpu.common import CPULoadStoreSpec
    from vllm.v1.kv_offload.factory import OffloadingSpecFactory
    from vllm.v1.kv_offload.tiering import base as tiering
    from vllm.v1.kv_offload.tiering import spec

    from p2pkv.connectors import _vllm_versions
    from p2pkv.connectors import vllm as vllm_tier
    from p2pkv.connectors._vllm_versions import DEFERS_RELEASE, HAS_ACCESS_MODE
    from p2pkv.connectors.vllm import P2PKVTier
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

from p2pkv.connectors._vllm_lookup import Answer
from p2pkv.errors import ConfigError
from tests.cluster.agents import AgentProcess, Cluster, eventually, visible

HIT, MISS = LookupResult.HIT, LookupResult.MISS

pytestmark = pytest.mark.filterwarnings("ignore")  # vLLM's own, of which each version has others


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
    """Wait until an engine's agent knows who has all these chunks."""
    (layout,) = engine.tier._layouts.values()
    visible(agent.open(layout), [get_offload_block_hash(key) for key in keys])


def test_what_one_engine_computed_another_loads(start: Callable[..., Engine], agents: list[AgentProcess]) -> None:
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


def test_a_block_that_was_promised_and_does_not_come_is_computed(
    start: Callable[..., Engine], agents: list[AgentProcess]
) -> None:
    engine = start(agents[1])
    keys = keys_of(3, 2)
    engine.store(engine.request("first", keys), keys[:1], [31])
    engine.idle()
    request = engine.request("second", keys)
    with patch.object(engine.tier._lookups, "check", return_value=Answer.PEER):
        assert engine.lookup(request, keys) == [HIT, LookupResult.HIT_PENDING]
    assert engine.settled(request, keys) == [HIT, MISS]
    engine.finish(request)
    engine.idle()


def test_blocks_that_a_router_wants_here_come_whatever_becomes_of_the_request(
    start: Callable[..., Engine], agents: list[AgentProcess]
) -> None:
    a, b = start(agents[0]), start(agents[1])
    keys = keys_of(14, 3)
    a.store(a.request("first", keys), keys, [1, 2, 3])
    a.idle()
    shared(b, agents[1], keys)
    payload = {"source_control_endpoint": "tcp://192.0.2.1:1", "block_hashes": [1]}  # nobody there, and nobody asks
    hints = KvHintsEnvelope("0.1", "m", [KvHintAction("a", "kv.prefetch", "1.0", payload)])
    request = b.request("second", keys, kv_hints=hints)
    with patch.object(b.manager.primary_tier, "prepare_write", return_value=None):  # no slot is free
        assert b.settled(request, keys) == [MISS] * 3
    here = agents[1].open(*b.tier._layouts.values())
    hashes = [get_offload_block_hash(key) for key in keys]
    eventually(lambda: here.match(hashes).local == 3, why="the agent has them")


def test_after_a_reset_an_engine_works_on(start: Callable[..., Engine], agents: list[AgentProcess]) -> None:
    engine = start(agents[0])
    keys = keys_of(4, 2)
    for value in (41, 42):
        request = engine.request(f"computes {value}", keys)
        engine.store(request, keys, [value, value])
        engine.reset()  # with the store under way
        assert engine.found(request, keys) != [HIT] * 2
        engine.step()
        engine.finish(request)
    engine.idle()


def test_requests_go_on_beside_an_agent_that_hangs_and_their_slots_wait_for_it(
    start: Callable[..., Engine], agents: list[AgentProcess]
) -> None:
    a = start(agents[0])
    b = start(agents[1], load_deadline_ms=100, lookup_wait_ms=PATIENCE_MS)
    keys = keys_of(6, 3)
    a.store(a.request("first", keys), keys, [61, 62, 63])
    a.idle()
    shared(b, agents[1], keys)
    request = b.request("second", keys)
    assert b.found(request, keys) == [LookupResult.HIT_PENDING] * 3  # before a step ends, the load is not asked for
    agents[1].stop_tree()
    try:
        b.step()  # asks for the load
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


def test_other_threads_may_call_the_tier_and_none_is_made_for_it(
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
def test_a_tier_can_be_told_to_load_only_or_to_store_only(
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


def test_a_newer_vllm_is_warned_of_and_one_that_wants_more_is_refused() -> None:
    said: list[str] = []
    with patch.object(_vllm_versions.logger, "warning_once", lambda text, *values: said.append(text % values)):
        for version in ("0.32.1", vllm.__version__, "0.35.2+cu130"):
            _vllm_versions.check_version(P2PKVTier, version)
        assert not said
        _vllm_versions.check_version(P2PKVTier, "0.36.0")
        assert "0.36.0" in said[0]
    with pytest.raises(ConfigError, match="teleport"):
        _vllm_versions.check_version(type("Tier", (), {"__abstractmethods__": {"teleport"}}), "0.40.0")


def test_a_vllm_that_has_moved_what_the_tier_needs_is_named_at_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(tiering, "TransferJob")
    again = importlib.util.spec_from_file_location("again", vllm_tier.__file__)
    assert again is not None and again.loader is not None
    with pytest.raises(ConfigError, match="TransferJob"):
        again.loader.exec_module(importlib.util.module_from_spec(again))


def test_the_worker_for_cpus_copies_blocks_that_vllm_names_by_address(model: Path) -> None:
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


def test_an_engine_that_ends_leaves_nothing_in_shared_memory(
    start: Callable[..., Engine], agents: list[AgentProcess]
) -> None:
    engine = start(agents[0])
    keys = keys_of(13, 1)
    engine.store(engine.request("first", keys), keys, [1])
    path = Path(engine.manager.primary_tier._mmap_region.mmap_path)
    assert path.exists()
    engine.close()
    assert not list(path.parent.glob(path.name + "*"))
