"""A deletion reaches the engines' own caches and holds, and the random tester notices if a guard is missing."""

import itertools
import sys
import warnings
from collections import Counter

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading import scheduler as offloading_scheduler

    from p2pkv.client.link import Link
    from p2pkv.connectors.link.deletions import DeletionWatch
    from p2pkv.connectors.pages.pool import PoolPublisher
    from p2pkv.connectors.vllm.common.deleted_pages import DeletedPages
    from p2pkv.connectors.vllm.common.weights_watch import WeightsWatch
    from p2pkv.connectors.vllm.tier import internals
    from p2pkv.connectors.vllm.tier.deletions import TierDeletions
    from tests.vllm.schedules.cell import Cell
    from tests.vllm.schedules.deletions import Deleter
    from tests.vllm.schedules.generate import generate
    from tests.vllm.schedules.oracle import Resurrected
    from tests.vllm.schedules.run import run
    from tests.vllm.schedules.search import check_seed

from tests.vllm.schedules.scenario import Ask, Delete, Finish, Repeat, RestartAgent, Scenario, Settings, Step

pytestmark = pytest.mark.filterwarnings("ignore")
MISSES = "misses of deleted prompts"
OFFLOADING = Settings(connector="offloading")
CHUNKS = Settings(connector="offloading", chunk_blocks=4)
SEEDS = (10_005, 10_016, 10_017, 10_019, 10_027)
CACHED = [Ask(0, 0, 195), Finish(0)]
RUNNING = [Ask(0, 0, 195, outputs=8), Step(0, 2)]


def ignore(*arguments, **named):
    return None


def only_requests(pages, deleted):
    return [request for request in pages._scheduler.requests.values() if not pages._make_private(request)]


def without_reset(deletions):
    deletions._pages.remove(deletions._pending.take())


def without_failed_stores(deletions, *, apply=TierDeletions._apply):
    apply(deletions)
    deletions._doubt.requests.clear()


def keys_follow_hashes():
    """Return whether vLLM derives a running request's keys from its current hashes, which are private by then."""
    state = sys.modules[offloading_scheduler.RequestOffloadState.__module__]
    return hasattr(state, "_ChunkKeys")


STORES_GUARD = (
    (DeletedPages, "_is_affected", ignore) if keys_follow_hashes() else (TierDeletions, "_apply", without_failed_stores)
)
GUARDS = {
    "cached pages": (Settings(), [*CACHED, Delete(0), Repeat(0)], DeletedPages, "remove", only_requests),
    "pages by key": (Settings(), [*CACHED, Delete(0, by_key=True), Repeat(0)], DeletedPages, "remove", only_requests),
    "running requests": (
        Settings(step_tokens=16, kinds=("window",)),
        [*RUNNING, Delete(0), Finish(0), Repeat(0)],
        *(DeletedPages, "_is_affected", ignore),
    ),
    "pages of an idle engine": (
        Settings(),
        [*CACHED, Delete(0), RestartAgent(0), Repeat(1)],
        *(PoolPublisher, "_withdraw", ignore),
    ),
    "disconnected engine": (
        Settings(),
        [*CACHED, Delete(0, is_down=True), Repeat(1)],
        *(DeletionWatch, "catch_up", ignore),
    ),
    "CPU pool": (OFFLOADING, [*CACHED, Delete(0), Repeat(0)], TierDeletions, "_apply", without_reset),
    "pages of a chunk": (
        CHUNKS,
        [*CACHED, Delete(0, by_key=True, names="blocks"), Repeat(0)],
        *(DeletedPages, "track_chunks", ignore),
    ),
    "pages of a running request's chunk": (
        CHUNKS,
        [*RUNNING, Delete(0, by_key=True, names="blocks"), Finish(0), Repeat(0)],
        *(DeletedPages, "track_chunks", ignore),
    ),
    "stores of running requests": (
        OFFLOADING,
        [*RUNNING, Delete(0), Finish(0), Repeat(1)],
        *STORES_GUARD,
    ),
}


@pytest.fixture(scope="module")
def cell():
    with Cell() as started:
        yield started


@pytest.mark.parametrize("name", GUARDS)
def test_deleted_prompt_misses_only_with_each_guard(cell, monkeypatch, name):
    settings, operations, *guard = GUARDS[name]
    assert run(cell, Scenario(settings, operations))[MISSES] == 1
    monkeypatch.setattr(*guard)
    with pytest.raises(Resurrected):
        run(cell, Scenario(settings, operations))


@pytest.mark.parametrize("settings", [Settings(), OFFLOADING, Settings(hosts=2)], ids=["paged", "offloading", "hosts"])
def test_other_prompts_stay_cached_and_a_deleted_one_is_shared_again(cell, settings):
    other_prompt = [Ask(0, 2, 195), Finish(0)]
    operations = [*other_prompt, *CACHED, Delete(0, by_key=True), Repeat(0), Finish(0), Repeat(1), *other_prompt]
    assert run(cell, Scenario(settings, operations))["computed tokens"] == 3 * 195 + 2 * 3


@pytest.mark.parametrize(
    ("settings", "tokens"),
    [
        (CHUNKS, 50),  # less than a chunk
        (Settings(connector="offloading", chunk_blocks=4, kinds=("window",)), 243),
        (Settings(connector="offloading", chunk_blocks=2, kinds=("full", "fine")), 243),
        (Settings(kinds=("state", "full"), match_unit=4, retention=0), 203),
        (Settings(save=False), 195),
    ],
    ids=["short", "window", "hybrid", "partial", "unsaved"],
)
def test_eviction_of_a_prompt_removes_all_its_pages_and_reports_that(cell, settings, tokens):
    evict = Delete(0, by_key=True, names="tokens")
    counts = run(cell, Scenario(settings, [Ask(0, 0, tokens), Finish(0), evict, Repeat(0)]))
    assert (counts[MISSES], counts["evictions in engines"]) == (1, 1)


def test_chunk_keys_are_bounded_and_keep_those_of_cached_pages(cell, monkeypatch):
    sizes = []

    def measured(pages, deleted, remove=DeletedPages.remove):
        sizes.extend(map(len, pages._chunk_keys.values()))
        return remove(pages, deleted)

    monkeypatch.setattr(DeletedPages, "remove", measured)
    for count in (15, 16):  # the 15th request overfills the table
        asks = [step for text in range(count) for step in (Ask(0, text, 195), Finish(0))]
        assert run(cell, Scenario(CHUNKS, [*asks, Delete(0, by_key=True, names="blocks"), Repeat(0)]))[MISSES] == 1
    assert max(sizes) <= 2 * CHUNKS.pages


def test_no_request_hits_the_cpu_pool_while_its_reset_waits_for_transfers(cell, monkeypatch):
    def with_slow_transfers(deletions, *arguments, init=TierDeletions.__init__, **named):
        is_busy = itertools.chain([True] * 10, itertools.repeat(False))
        init(deletions, *arguments, **named | {"has_transfers": lambda: next(is_busy) or named["has_transfers"]()})

    monkeypatch.setattr(TierDeletions, "__init__", with_slow_transfers)
    scenario = Scenario(OFFLOADING, [*CACHED, Delete(0), Repeat(0)])
    assert run(cell, scenario)[MISSES] == 1
    monkeypatch.setattr(internals, "defer_lookups_while", ignore)
    with pytest.raises(Resurrected):
        run(cell, scenario)


def test_request_that_runs_across_an_outage_stores_no_deleted_block(cell, monkeypatch):
    def finish_before_the_watch_reconnects(deleter):
        replica = deleter._replicas[0]
        agents = [int(cell.agents[OFFLOADING.nodes[0]].node, 16)]
        cell.wait_until(lambda: replica.transfers.is_attached(agents), "the tier reconnects")
        while replica.has_work:
            cell.wait_until(lambda: not replica.has_work or replica.step(), "the replica computes")

    monkeypatch.setattr(Deleter, "_let_pages_be_saved", finish_before_the_watch_reconnects)
    scenario = Scenario(OFFLOADING, [Ask(0, 0, 195, outputs=8), Delete(0, is_down=True), Repeat(1)])
    assert run(cell, scenario)[MISSES] == 1
    monkeypatch.setattr(Link, "prepare_connections", ignore)
    with pytest.raises(Resurrected):
        run(cell, scenario)


def test_deletion_empties_only_the_cpu_pools_that_have_its_blocks(cell, monkeypatch):
    emptied = set()
    set_aside = internals.pending_flushes_set_aside

    def on_reset(scheduler):
        emptied.add(id(scheduler))
        return set_aside(scheduler)

    monkeypatch.setattr(internals, "pending_flushes_set_aside", on_reset)
    operations = [Ask(1, 2, 195), Finish(1), *CACHED, Delete(0, by_key=True), Repeat(1), Repeat(0)]
    run(cell, Scenario(OFFLOADING, operations))
    assert len(emptied) == 1


def test_reset_for_a_deletion_does_not_count_as_a_change_of_the_weights(cell, monkeypatch):
    resets = []
    monkeypatch.setattr(WeightsWatch, "reset", lambda watch, **named: resets.append(named))
    run(cell, Scenario(OFFLOADING, [*CACHED, Delete(0), Repeat(0)]))
    assert not resets


@pytest.mark.long
@pytest.mark.timeout(900)
def test_seeds_with_deletions_pass(cell):
    misses = Counter()
    for seed in SEEDS:
        misses[generate(seed).settings.connector] += check_seed(cell, seed)[MISSES]
    assert misses["paged"] and misses["offloading"]
