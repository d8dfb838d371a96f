"""Ranks that hold the same KV head store it once, but only where that is proven."""

import contextlib
import warnings
from collections import Counter
from unittest.mock import Mock

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import torch
    from vllm.v1.engine.core import EngineCore as VllmEngineCore

    from p2pkv.connectors.vllm.paged.equal_ranks import EqualRanks
    from p2pkv.connectors.vllm.paged.internals import EngineCore
    from p2pkv.connectors.vllm.paged.replicated_heads import SingleHeadLayers
    from tests.vllm.offloading_engine import PAGE_BYTES
    from tests.vllm.schedules import replica as replica_module
    from tests.vllm.schedules import worker as worker_module
    from tests.vllm.schedules.cell import Cell
    from tests.vllm.schedules.generate import FIRST_SEED_WITH_REPLICATED_HEADS, generate
    from tests.vllm.schedules.oracle import Oracle, WrongKV
    from tests.vllm.schedules.pages import Pages
    from tests.vllm.schedules.replica import Replica
    from tests.vllm.schedules.run import run
    from tests.vllm.schedules.search import SeedFailed, check_seed
    from tests.vllm.sharded_fleet import Fleet

from p2pkv.connectors.link import notice
from tests.cluster.agents import eventually
from tests.vllm.schedules.scenario import Ask, Finish, Read, Scenario, Settings

pytestmark = pytest.mark.filterwarnings("ignore")
PEER_READS = "reads of a peer's KV"
HANDOVER = [Ask(0, 0, 195), Finish(0), Read(1, 0, blocks=12)]


@pytest.fixture(scope="module")
def cell():
    with Cell() as started:
        yield started


def start(cell, settings):
    replica = Replica(0, settings, cell.model, [cell.agents[0].socket], cell.new_tenant(), Counter())
    return contextlib.closing(replica)


def pages_per_block(replica):
    """Return the number of ranks' pages that a stored block holds, by KV cache group."""
    return [layout.block_bytes // PAGE_BYTES for layout in replica.scheduler.connector._scheduler._group_layouts]


def status(cell):
    return cell.agents[0].http("/v1/status")[1].decode()


def seeds_with_replicated_heads(count, accept=lambda settings: True):
    seeds = range(FIRST_SEED_WITH_REPLICATED_HEADS, FIRST_SEED_WITH_REPLICATED_HEADS + 1000)
    matching = (seed for seed in seeds if generate(seed).settings.heads and accept(generate(seed).settings))
    return [next(matching) for _ in range(count)]


@pytest.mark.parametrize(
    ("settings", "pages"),
    [
        (Settings(ranks=(4,), heads=1), [1]),
        (Settings(ranks=(4,), heads=2, kinds=("full", "window", "drafter")), [2, 2, 2]),
        (Settings(ranks=(4,), heads=2, kinds=("state", "full")), [4, 2]),
        (Settings(ranks=(2,), heads=1, asynchronous=True, lagging=True, drafts=3, step_tokens=8), [1]),
        (Settings(ranks=(2,), heads=2), [2]),
    ],
)
def test_block_holds_each_head_once(cell, settings, pages):
    eventually(lambda: "heads-duplicated" not in status(cell))
    with start(cell, settings) as replica:
        assert pages_per_block(replica) == pages
        assert "heads-duplicated" not in status(cell)


def test_trial_request_leaves_nothing_behind(cell):
    with start(cell, Settings(ranks=(2,), heads=1, kinds=("full", "fine"), pages=80)) as replica:
        pool = replica.scheduler.kv_cache_manager.block_pool
        assert not replica.scheduler.requests
        assert pool.get_num_free_blocks() == 79
        assert not any(block.block_hash for block in pool.blocks)
        assert replica.has_work  # the step after which vLLM exports the connector's metrics


@pytest.mark.parametrize(
    "settings",
    [
        Settings(ranks=(1, 2), heads=1),
        Settings(ranks=(2, 1), heads=1),
        Settings(ranks=(4, 2), heads=2, kinds=("full", "window")),
        Settings(ranks=(2,), heads=1, kinds=("state", "full")),
        Settings(ranks=(2,), heads=2, hosts=2),
        Settings(ranks=(2,), heads=1, other="first"),
    ],
    ids=str,
)
def test_replicas_with_replicated_heads_share(cell, settings):
    assert run(cell, Scenario(settings, HANDOVER))[PEER_READS]


def test_layer_whose_ranks_differ_keeps_its_copies_and_says_so(cell):
    with start(cell, Settings(ranks=(2,), heads=1, kinds=("full", "window"), unequal=(1,))) as replica:
        assert pages_per_block(replica) == [1, 2]
        eventually(lambda: "did not leave equal KV on the ranks of model.layers.1.attn" in status(cell))
    eventually(lambda: "heads-duplicated" not in status(cell))


@pytest.mark.parametrize(
    ("hosts", "arguments", "reasons"),
    [
        ((0, 1), {"kinds": ("mla", "state")}, []),
        ((0, 1), {"kinds": ("mla", "state"), "stages": [[0], [1]]}, []),
        ((0, 0), {"kinds": ("mla",), "pcp": 2, "dcp": 2}, []),
        ((0, 0), {"kinds": ("mla",), "pcp": 2}, ["context-parallel ranks are not compared"]),
        ((0, 1), {"kinds": ("mla",) * 32 + ("state",)}, ["more than 64 byte ranges"]),
        ((0, 0, 1, 1), {"kinds": ("mla",) * 32 + ("full",)}, ["cannot count their model", "64 byte ranges"]),
    ],
    ids=["divided", "stages", "pcp and dcp", "pcp", "too many ranges", "two reasons"],
)
def test_replica_says_once_why_it_stores_bytes_twice(cell, tmp_path, monkeypatch, hosts, arguments, reasons):
    eventually(lambda: "heads-duplicated" not in status(cell))
    monkeypatch.setattr(notice, "log", Mock())
    with contextlib.closing(Fleet(cell.agents, tmp_path).start(hosts, blocks=256, **arguments)):
        notice.log.error.assert_not_called()
        logged = [call.args[1] for call in notice.log.warning.call_args_list if "KV head" in call.args[0]]
        assert len(logged) == bool(reasons)
        for reason in reasons:
            assert reason in logged[0]
        eventually(lambda: all(reason in status(cell) for reason in reasons))
        assert ("heads-duplicated" in status(cell)) == bool(reasons)


def test_ranks_that_differ_give_wrong_kv_only_without_the_comparison(cell, monkeypatch):
    scenario = Scenario(Settings(ranks=(2,), heads=1, unequal=(0,)), HANDOVER)
    assert run(cell, scenario)[PEER_READS]
    monkeypatch.setattr(EqualRanks, "_are_equal", lambda *_: True)
    with pytest.raises(WrongKV):
        run(cell, scenario)


def test_ranks_that_differ_only_in_decoding_keep_their_copies(cell, monkeypatch):
    write = Pages.write

    def write_own_answer(pages, group, table, first, values, stamp):
        write(pages, group, table, first, values if first == 0 else [id(pages)] * len(values), stamp)

    monkeypatch.setattr(Pages, "write", write_own_answer)
    monkeypatch.setattr(Oracle, "read", lambda oracle, query, version, tokens, pages, *at: pages.read(*at)[0])
    with start(cell, Settings(ranks=(2,), heads=1)) as replica:
        assert pages_per_block(replica) == [2]


@pytest.mark.parametrize(("factor", "pages"), [(1 + 2**-7, [1]), (2, [2])])
def test_layout_does_not_depend_on_how_the_ranks_round(cell, monkeypatch, factor, pages):
    layer = Pages.layer
    read = SingleHeadLayers.read
    factors = iter([1, factor])

    def read_computed_values(layers, trial_pages):
        page = layers._page("model.layers.0.attn", trial_pages)
        page.fill_(1)
        page.view(-1)[0] = next(factors)
        return read(layers, trial_pages)

    monkeypatch.setattr(Pages, "layer", lambda *arguments: layer(*arguments).view(torch.bfloat16))
    monkeypatch.setattr(SingleHeadLayers, "read", read_computed_values)
    with start(cell, Settings(ranks=(2,), heads=1)) as replica:
        assert pages_per_block(replica) == pages


def test_equal_pages_prove_nothing_if_the_model_states_other_heads(cell, monkeypatch):
    monkeypatch.setattr(worker_module, "_heads_of", lambda parallel, settings: [0])
    with start(cell, Settings(ranks=(4,), heads=2)) as replica:
        assert pages_per_block(replica) == [2]


def test_equal_leftovers_prove_nothing_if_the_trial_writes_no_kv(cell, monkeypatch):
    create = Pages.__init__

    def create_with_leftovers(pages, *arguments):
        create(pages, *arguments)
        pages.layer(0).fill_(1)

    monkeypatch.setattr(Pages, "__init__", create_with_leftovers)
    monkeypatch.setattr(Pages, "write", lambda *_: None)
    with start(cell, Settings(ranks=(2,), heads=1)) as replica:
        assert pages_per_block(replica) == [2]


def test_model_that_states_no_heads_keeps_its_copies_and_says_so(cell):
    with start(cell, Settings(ranks=(4,))) as replica:
        assert pages_per_block(replica) == [4]
        eventually(lambda: "does not state the KV heads of model.layers.0.attn" in status(cell))


@pytest.mark.parametrize(
    ("section", "field", "value", "reason"),
    [
        ("parallel_config", "data_parallel_size", 2, "data-parallel ranks step together"),
        ("load_config", "load_format", "dummy", "dummy weights are equal on all ranks"),
    ],
)
def test_no_trial_runs_where_it_could_hang_or_would_prove_nothing(cell, monkeypatch, section, field, value, reason):
    create = EqualRanks.__init__

    def create_with_setting(proof, config, *arguments):
        with monkeypatch.context() as patch:
            patch.setattr(getattr(config, section), field, value)
            create(proof, config, *arguments)

    monkeypatch.setattr(EqualRanks, "__init__", create_with_setting)
    with start(cell, Settings(ranks=(2,), heads=1)) as replica:
        assert pages_per_block(replica) == [2]
        assert not replica._counts["computed tokens"]
        eventually(lambda: reason in status(cell))


@pytest.mark.parametrize("method", ["count_heads", "clear", "read"])
def test_engine_shares_its_copies_if_a_worker_fails_in_the_proof(cell, monkeypatch, method):
    def fail(*_):
        raise AttributeError("renamed")

    monkeypatch.setattr(SingleHeadLayers, method, fail)
    assert run(cell, Scenario(Settings(ranks=(2,), heads=1), HANDOVER))[PEER_READS]


def test_engine_reports_if_vllm_never_lets_the_trial_run(cell, monkeypatch):
    monkeypatch.setattr(EngineCore, "once_scheduler_exists", lambda *_: None)
    monkeypatch.setattr(Replica, "_find_transfers", lambda _: replica_module.Transfers())
    with start(cell, Settings(ranks=(2,), heads=1)) as replica:
        VllmEngineCore.step(replica.core)
        eventually(lambda: "without its workers' handshake" in status(cell))


@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [3, pytest.param(30, marks=pytest.mark.long)])
def test_seeds_with_replicated_heads_pass(cell, count):
    counts = sum((check_seed(cell, seed) for seed in seeds_with_replicated_heads(count)), Counter())
    assert counts[PEER_READS]


def test_seeds_find_ranks_that_are_wrongly_taken_for_equal(cell, monkeypatch):
    monkeypatch.setattr(EqualRanks, "_are_equal", lambda *_: True)
    with pytest.raises(SeedFailed, match="WrongKV"):
        for seed in seeds_with_replicated_heads(5, lambda settings: 0 in settings.unequal and len(settings.ranks) == 1):
            check_seed(cell, seed, shrink_s=0)
