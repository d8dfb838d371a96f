"""The faults of older vLLM versions neither spread wrong KV nor crash an engine because of its hits."""

import contextlib
import inspect
import warnings
from collections import Counter
from types import SimpleNamespace

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import torch
    from vllm import SamplingParams
    from vllm.v1 import kv_cache_interface as specs
    from vllm.v1.request import Request, RequestStatus
    from vllm.v1.worker import utils as worker_utils

    from p2pkv.connectors.vllm.common import admission, known_faults, versions
    from tests.vllm.engine import BLOCK_TOKENS, PATIENCE_MS
    from tests.vllm.paged_engine import PagedEngine, connector
    from tests.vllm.schedules.cell import Cell
    from tests.vllm.schedules.replica import Replica
    from tests.vllm.schedules.run import run
    from tests.vllm.schedules.transfers import Transfers

from p2pkv.connectors.link.checks import CheckFailed
from tests.cluster.agents import eventually
from tests.vllm.schedules.scenario import Ask, Scenario, Settings, Step

pytestmark = pytest.mark.filterwarnings("ignore")
FAULTY = pytest.mark.skipif(not known_faults.HAS_KNOWN_FAULTS, reason="vLLM 0.32 has fixed it")
CONNECTORS = ("paged", "offloading")


@pytest.fixture(scope="module")
def cell():
    with Cell() as started:
        yield started


def expect_failed_check(cell, settings, check):
    agent = cell.agents[0]
    replica = Replica(0, settings, cell.model, [agent.socket], cell.new_tenant(), Counter())
    with contextlib.closing(replica):
        finding = f"{replica.core.vllm_config.kv_transfer_config.engine_id}, because the check {check} failed"
        eventually(lambda: finding in agent.http("/v1/status")[1].decode())


def read_after_streaming(cell):
    """Stream input that replaces a block's last token. Then ask another engine for the texts with and without it."""
    transfer = connector(cell.agents[0].socket, tenant=cell.new_tenant(), direct=False, lookup_wait_ms=PATIENCE_MS)
    with (
        contextlib.closing(PagedEngine(cell.model, transfer)) as writer,
        contextlib.closing(PagedEngine(cell.model, transfer)) as reader,
    ):

        def stream(tokens):
            params = SamplingParams(max_tokens=1, ignore_eos=True)
            request = Request("session", tokens, params, None, block_hasher=writer._hasher, resumable=True)
            writer.scheduler.add_request(request)
            writer.computes()
            session = writer.scheduler.requests["session"]
            assert session.status == RequestStatus.WAITING_FOR_STREAMING_REQ
            return list(session.all_token_ids)

        with_sampled_token = stream([5] * (BLOCK_TOKENS - 1))
        streamed = stream([120] * (BLOCK_TOKENS + 2))
        assert writer.scheduler.connector._scheduler.pool.flush()
        reader.computes([*with_sampled_token, 7])
        assert reader.computes(streamed) == 2


def test_streamed_input_is_shared_under_the_hashes_of_its_own_text(cell, monkeypatch):
    read_after_streaming(cell)
    if known_faults.HAS_KNOWN_FAULTS:
        monkeypatch.setattr(known_faults, "HAS_KNOWN_FAULTS", False)
        with pytest.raises(AssertionError, match="WRONG KV"):
            read_after_streaming(cell)


@FAULTY
@pytest.mark.parametrize("name", CONNECTORS)
def test_recurrent_state_with_drafts_ends_sharing(cell, monkeypatch, name):
    monkeypatch.setattr(Replica, "_find_transfers", lambda self: Transfers())
    expect_failed_check(cell, Settings(name, kinds=("state", "full"), drafts=2), "known_faults")


def test_tier_that_cannot_find_the_executor_ends_sharing(cell, monkeypatch):
    monkeypatch.setattr(Replica, "_find_transfers", lambda self: Transfers())
    monkeypatch.setattr("p2pkv.connectors.vllm.tier.manager.find_executor", lambda: None)
    expect_failed_check(cell, Settings("offloading"), "engine_core")


@pytest.mark.parametrize("name", CONNECTORS)
def test_a_hit_inside_a_block_copies_the_whole_page(cell, monkeypatch, name):
    pages = torch.arange(5 * 8, dtype=torch.float32).view(5, 8)[:4]  # a part of its storage, like one layer's pages
    state = pages[:, :2]
    original = inspect.unwrap(worker_utils.copy_kv_cache_blocks_inplace)
    monkeypatch.setattr(worker_utils, "copy_kv_cache_blocks_inplace", original)
    monkeypatch.setattr(worker_utils, "async_tensor_h2d", lambda values, device: torch.as_tensor(values))
    known_faults._replace_page_copy.cache_clear()
    settings = Settings(name, kinds=("state", "full"))
    with contextlib.closing(Replica(0, settings, cell.model, [cell.agents[0].socket], cell.new_tenant(), Counter())):
        worker_utils.copy_kv_cache_blocks_inplace([state, pages], 4, [(1, 3)])
    assert pages[3].tolist() == pages[1].tolist()


@pytest.mark.parametrize(
    ("unit", "is_hybrid", "architecture", "releases"),
    [
        (4, True, "Other", range(36)),
        (None, True, "Other", []),
        (4, False, "Other", []),
        (None, False, "InklingForCausalLM", range(36)),
    ],
)
def test_blocks_of_engines_without_the_corrections_are_kept_apart(unit, is_hybrid, architecture, releases):
    config = SimpleNamespace(
        cache_config=SimpleNamespace(prefix_match_unit=unit),
        parallel_config=SimpleNamespace(decode_context_parallel_size=1),
        model_config=SimpleNamespace(is_hybrid=is_hybrid, architectures=[architecture]),
    )
    assert bool(known_faults.correction_items(config)) == (versions.RELEASE[1] in releases)


def started(cell, settings):
    """Return a context manager for a replica whose scheduler has run once."""
    replica = Replica(0, settings, cell.model, [cell.agents[0].socket], cell.new_tenant(), Counter())
    replica.scheduler.schedule()
    return contextlib.closing(replica)


def new_request(replica, name, tokens):
    return Request(name, tokens, SamplingParams(max_tokens=99), None, block_hasher=replica.core.request_block_hasher)


def admit(manager, request):
    """Allocate a request's remaining tokens. Return the length of its hit, or None if it must wait."""
    hit, hit_tokens, *_ = manager.get_computed_blocks(request)
    if manager.allocate_slots(request, request.num_tokens - hit_tokens, hit_tokens, hit) is None:
        return None
    request.num_computed_tokens = request.num_tokens
    return hit_tokens


@pytest.mark.parametrize("name", CONNECTORS)
def test_a_hit_inside_a_page_waits_until_the_page_is_written(cell, name):
    with started(cell, Settings(name, kinds=("state", "full"), match_unit=4, retention=0)) as replica:
        manager = replica.scheduler.kv_cache_manager
        first = new_request(replica, "first", [5] * 9)
        for tokens in (8, 1):  # as the scheduler splits a prompt to keep its last state
            manager.allocate_slots(first, tokens)
            first.num_computed_tokens += tokens
            manager.new_step_starts()
        attention_page = manager.get_blocks("first").blocks[1][0]
        manager.free(first)
        manager.new_step_starts()
        manager.evict_blocks({attention_page.block_id})  # the state after 8 tokens stays
        assert admit(manager, new_request(replica, "writer", [5] * (2 * BLOCK_TOKENS + 2))) == 0
        reader = new_request(replica, "reader", [5] * (BLOCK_TOKENS + 2) + [6])
        assert admit(manager, reader) is None
        manager.new_step_starts()
        assert admit(manager, reader) == 8


@pytest.mark.skipif(not known_faults.HITS_UNWRITTEN_PAGES, reason="vLLM 0.36 has fixed it")
@pytest.mark.parametrize("has_convolution", [True, False])
def test_a_hit_on_a_short_convolution_waits_until_its_pages_are_written(cell, monkeypatch, has_convolution):
    monkeypatch.setattr(known_faults, "_has_short_convolution", lambda config: has_convolution)
    with started(cell, Settings(kinds=("full", "window"))) as replica:
        manager = replica.scheduler.kv_cache_manager
        writer, reader = (new_request(replica, name, [5] * (BLOCK_TOKENS + 1)) for name in ("writer", "reader"))
        admit(manager, writer)
        if has_convolution:
            assert admit(manager, reader) is None
            manager.new_step_starts()
        assert admit(manager, reader) == BLOCK_TOKENS


@pytest.mark.skipif(not known_faults.MISLABELS_CHECKPOINTS, reason="vLLM 0.35 has fixed it")
@pytest.mark.parametrize("name", CONNECTORS)
def test_vllm_that_may_mislabel_checkpoints_does_not_share(cell, monkeypatch, name):
    monkeypatch.setattr(known_faults, "_checkpoints_inside_steps", lambda group: True)
    monkeypatch.setattr(Replica, "_find_transfers", lambda self: Transfers())
    with started(cell, Settings(name, kinds=("state", "full"), match_unit=4)) as replica:
        replica.scheduler.add_request(new_request(replica, "first", [5] * (BLOCK_TOKENS + 1)))
        replica.scheduler.schedule()
        finding = f"{replica.core.vllm_config.kv_transfer_config.engine_id}, because the check known_faults failed"
        eventually(lambda: finding in cell.agents[0].http("/v1/status")[1].decode())


@pytest.mark.skipif(not known_faults.READS_FREED_WINDOWS, reason="vLLM 0.33 has fixed it")
def test_windows_that_may_read_nan_from_freed_pages_are_not_shared():
    def guard_windows(*, device="cuda", block_tokens=16, other_dtype=torch.uint8):
        shape = {"block_size": block_tokens, "num_kv_heads": 1, "head_size": 8}
        window = specs.SlidingWindowSpec(**shape, dtype=torch.bfloat16, sliding_window=32)
        full = specs.FullAttentionSpec(**shape, dtype=other_dtype)
        groups = [specs.KVCacheGroupSpec(["window"], window), specs.KVCacheGroupSpec(["full"], full)]
        config = SimpleNamespace(device_config=SimpleNamespace(device_type=device))
        scheduler = SimpleNamespace(_update_request_as_session=None)
        known_faults.guard_known_faults(scheduler, config, specs.KVCacheConfig(8, [], groups))

    guard_windows(device="cpu")
    guard_windows(block_tokens=128)
    guard_windows(other_dtype=torch.bfloat16)
    with pytest.raises(CheckFailed, match="NaN"):
        guard_windows()


@pytest.mark.skipif(not known_faults.UNDERFLOWS_IN_WINDOWS, reason="vLLM 0.36 has fixed it")
@pytest.mark.parametrize("name", CONNECTORS)
def test_tritons_sliding_windows_without_sinks_are_not_shared(cell, monkeypatch, name):
    from vllm.v1.attention.backends.triton_attn import TritonAttentionImpl

    def check(*, window=32, sinks=None):
        kernel = TritonAttentionImpl(1, 64, 1.0, 1, None, window, "auto", sinks=sinks)
        layers = SimpleNamespace(static_forward_context={"layer": SimpleNamespace(impl=kernel)})
        return known_faults.check_window_kernels(
            SimpleNamespace(vllm_config=SimpleNamespace(compilation_config=layers))
        )

    assert check(window=None) is None
    assert check(sinks=torch.zeros(1)) is None
    failure = check()
    assert "low logits" in failure.detail
    monkeypatch.setattr(known_faults, "check_window_kernels", lambda worker: failure)
    monkeypatch.setattr(Replica, "_find_transfers", lambda self: Transfers())
    with started(cell, Settings(name)) as replica:
        finding = f"{replica.core.vllm_config.kv_transfer_config.engine_id}, because the check known_faults failed"
        eventually(lambda: finding in cell.agents[0].http("/v1/status")[1].decode())


def guard(*, mode="align", stages=1, state_tokens=BLOCK_TOKENS, replay=False):
    """Apply the guard to an engine with recurrent state and a window."""
    state = specs.MambaSpec(block_size=state_tokens, shapes=((4,),), dtypes=(torch.float32,), mamba_cache_mode=mode)
    shape = {"block_size": BLOCK_TOKENS, "num_kv_heads": 1, "head_size": 8, "dtype": torch.float32}
    window = specs.SlidingWindowMLASpec(**shape, sliding_window=32, bounded_replay=replay)
    groups = [specs.KVCacheGroupSpec(["state"], state), specs.KVCacheGroupSpec(["window"], window)]
    config = SimpleNamespace(
        speculative_config=None,
        parallel_config=SimpleNamespace(pipeline_parallel_size=stages),
        cache_config=SimpleNamespace(block_size=BLOCK_TOKENS, enable_prefix_caching=True),
    )
    scheduler = SimpleNamespace(_update_request_as_session=None)
    known_faults.guard_known_faults(scheduler, config, specs.KVCacheConfig(8, [], groups))


@FAULTY
@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"mode": "all"}, "mamba-cache-mode all"),
        ({"stages": 2}, "pipeline parallelism"),
        ({"state_tokens": 2 * BLOCK_TOKENS}, "different block sizes"),
        ({"replay": True}, "swa-bounded-replay"),
    ],
)
def test_only_the_affected_configuration_fails_the_check(change, cause):
    guard()
    with pytest.raises(CheckFailed, match=cause):
        guard(**change)


@pytest.mark.parametrize("name", CONNECTORS)
def test_hit_does_not_start_beside_too_many_adapters(cell, monkeypatch, name):
    settings = Settings(
        name, kinds=("state", "full"), pages=22, reserve_prompt=False, asynchronous=True, adapter_slots=1
    )
    crowd = [Ask(0, 4, 80, adapter=1), Ask(0, 1, 195, adapter=2), Ask(0, 2, 195), Ask(0, 3, 36, adapter=1)]
    scenario = Scenario(settings, [Ask(1, 0, 195, adapter=2), Step(1, 3), *crowd])
    assert run(cell, scenario)["requests"] == 5
    if name == "paged" and versions.RELEASE == (0, 32):  # 0.31 has the same fault, but survives this scenario
        monkeypatch.setattr(admission, "COUNTS_RUNNING_ADAPTERS", True)
        with pytest.raises(AssertionError) as crash:
            run(cell, scenario)
        assert "max_loras" in str(crash.traceback[-1].statement)
