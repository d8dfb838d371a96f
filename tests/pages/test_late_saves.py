"""Late saves with real agents: the rule itself, and the features that must hold as with eager saves."""

import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.connectors.pages import pool, save_wait
from p2pkv.errors import InvalidArgument
from p2pkv.wire.pages import ExpirePages, PagesExpired
from tests.cluster.agents import eventually, in_arena, visible
from tests.cluster.blocks import new_keys
from tests.cluster.forked import run_command
from tests.pages.engine import LAYOUT, PATIENCE_S, block_of
from tests.pages.late_engine import LateEngine

pytestmark = pytest.mark.cluster
TOKEN = "an-operator-s-token-of-tests"
PAGES = range(8)


@pytest.fixture
def settings(tmp_path):
    (tmp_path / "tokens").write_text(f"operator alice {TOKEN}\n")
    return {"http.tokens": tmp_path / "tokens"}


@pytest.fixture
def agent(cluster, settings):
    return cluster.start(capacity="4MiB", settings=settings | {"store.extent": "1MiB"})[0]


@pytest.fixture
def engine(agent, start):
    return start(agent, LateEngine, pages=512, ranks=2)


def post(agent, path, **body):
    status, response = agent.http(path, body=json.dumps(body).encode(), token=TOKEN, timeout_s=PATIENCE_S)
    assert status < 300, response
    return json.loads(response)


def get(agent, path):
    return json.loads(agent.http(path)[1])


def stored(agent, keys):
    """Count the blocks that are in the arena once the queued saves have ended."""
    eventually(lambda: not agent.metric("p2pkv_hbm_save_backlog_blocks"), PATIENCE_S)
    with agent.client() as client:
        return sum(in_arena(client.open(LAYOUT), keys))


def put(agent, keys):
    with agent.client() as client:
        assert all(client.open(LAYOUT).put(keys, [block_of(key).tobytes() for key in keys], deadline_ms=30_000))
    return keys


def second_copies(agent):
    return agent.metric("p2pkv_pool_borrowed_bytes") // LAYOUT.block_bytes


def dropped(agent, reason):
    return agent.metric(f'p2pkv_hbm_dropped_saves_total{{reason="{reason}"}}')


def status_text(agent):
    return run_command(["status"], {**os.environ, "P2PKV_HTTP_PORT": str(agent.http_port)}).stdout


def findings(agent):
    return {finding["name"]: finding["level"] for finding in get(agent, "/v1/status")["findings"]}


def test_only_expiring_pages_are_saved_and_a_renewal_makes_the_copy_spare(agent, engine):
    keys = engine.prefill(PAGES)
    assert stored(agent, keys) == 0
    engine.report(PAGES[5:])
    assert stored(agent, keys) == stored(agent, keys[5:]) == 3
    assert second_copies(agent) == 0
    engine.report(renewed=PAGES[5:])
    assert second_copies(agent) == 3
    engine.report(PAGES)
    assert stored(agent, keys) == 8
    assert second_copies(agent) == 0
    engine.prefill(PAGES)
    assert engine.load(keys, range(8, 16))
    assert dropped(agent, "page_reused") == 0


@pytest.mark.parametrize("limit", [{"store.extent": "1MiB"}, {"store.quotas": "default=1MiB"}], ids=["arena", "quota"])
def test_second_copy_goes_before_an_older_last_copy(cluster, start, limit):
    [agent] = cluster.start(capacity="2MiB" if "store.extent" in limit else "64MiB", settings=limit)
    engine = start(agent, LateEngine)
    last = put(agent, new_keys(8))
    second = engine.prefill(PAGES, put(agent, new_keys(8)))
    for _ in range(20):
        put(agent, new_keys(2))
        if stored(agent, last + second) < 16:
            break
    assert stored(agent, second) < 8
    assert stored(agent, last) == 8


def test_late_saves_stay_within_the_quota(cluster, start):
    [agent] = cluster.start(settings={"store.quotas": f"default={8 * LAYOUT.block_bytes}"})
    engine = start(agent, LateEngine)
    keys = new_keys(16)
    engine.look_up(keys)
    engine.prefill(range(16), keys)
    engine.report(range(15, 7, -1))
    engine.report(range(7, -1, -1))
    assert stored(agent, keys) == stored(agent, keys[:8]) == 8


def test_flush_saves_all_last_copies(agent, engine):
    keys = engine.prefill(PAGES)
    assert engine.pool.flush()
    assert stored(agent, keys) == 8
    assert second_copies(agent) == 0


def test_flush_gives_up_on_an_agent_that_hangs_meanwhile(agent, engine, monkeypatch):
    monkeypatch.setattr(pool, "FLUSH_S", 60.0)
    monkeypatch.setattr(save_wait, "HUNG_S", 0.0)
    engine.prefill(PAGES)
    agent.stop_tree()
    with ThreadPoolExecutor() as threads:
        flushed = threads.submit(engine.pool.flush)
        try:
            assert flushed.result(PATIENCE_S) is False
        finally:
            agent.continue_tree()


def test_switching_off_saves_all_pages_and_switching_on_makes_the_copies_spare(agent, engine):
    keys = engine.prefill(PAGES)
    assert "memory is short" in status_text(agent)
    engine.report(reporting=False)
    keys += engine.prefill(range(8, 12))
    assert stored(agent, keys) == 12
    assert second_copies(agent) == 0
    engine.report()
    assert second_copies(agent) == 12


def test_ample_memory_keeps_eager_saves(agent, start):
    engine = start(agent, LateEngine, is_short=False)
    assert not engine.report()
    assert "memory is short" not in status_text(agent)
    assert stored(agent, engine.prefill(PAGES)) == 8
    assert second_copies(agent) == 0


def test_block_of_two_engines_is_saved_when_its_last_page_expires(agent, engine, start):
    other = start(agent, LateEngine)
    keys = other.prefill(PAGES, engine.prefill(PAGES))
    engine.report(PAGES)
    assert stored(agent, keys) == 0
    other.report(PAGES)
    assert stored(agent, keys) == 8


def test_crash_keeps_the_copies_in_the_arena_and_counts_the_others(agent, engine):
    engine.prefill(PAGES, put(agent, new_keys(3)) + new_keys(5))
    assert second_copies(agent) == 3
    engine.crash()
    eventually(lambda: dropped(agent, "engine_gone") == 5)
    assert second_copies(agent) == 0
    assert agent.metric("p2pkv_memory_short") == 0


@pytest.mark.long
def test_weight_update_does_not_count_unsaved_pages_as_lost(agent, engine, start):
    other = start(agent, LateEngine)
    other.prefill(range(3))
    engine.prefill(PAGES)
    engine.pool.rename([LAYOUT.replace(revision="memory-1")])
    eventually(lambda: engine.pool.connection, PATIENCE_S)
    other.crash()
    assert eventually(lambda: dropped(agent, "engine_gone")) == 3
    assert dropped(agent, "page_reused") == 0


def test_finding_ignores_a_few_reused_pages_but_not_many(cluster, start):
    [agent] = cluster.start()
    engine = start(agent, LateEngine, pages=256)
    keys = engine.prefill(range(256))
    engine.report(range(128))
    assert stored(agent, keys) == 128
    engine.prefill(range(129))
    assert dropped(agent, "page_reused") == 1
    assert "saves-dropped" not in findings(agent)
    engine.prefill(range(129, 256))
    assert findings(agent)["saves-dropped"] == "warning"


def test_bad_reports_are_refused_and_change_nothing(agent, engine, start):
    keys = engine.prefill(PAGES)
    for expiring, renewed in (b"abc", b""), (bytes(4), b"a"), (bytes(4), (512).to_bytes(4, "little")):
        with pytest.raises(InvalidArgument):
            engine.request(ExpirePages(True, expiring, renewed), PagesExpired)
    unsaved = start(agent, save=False)
    with pytest.raises(InvalidArgument, match="that is saved"):
        LateEngine.request(unsaved, ExpirePages(True), PagesExpired)
    assert stored(agent, keys) == 0
    engine.report([1, 1, 511])
    assert stored(agent, keys) == 1


@pytest.mark.parametrize("before_prefill", [False, True])
def test_leased_blocks_reach_the_arena_and_survive_a_crash(agent, engine, start, before_prefill):
    keys = new_keys(4)
    if before_prefill:
        agent.open(LAYOUT).retain(keys)
    engine.prefill(range(4), keys)
    if not before_prefill:
        agent.open(LAYOUT).retain(keys)
    eventually(lambda: stored(agent, keys) == 4, PATIENCE_S)
    engine.look_up(keys)
    for _ in range(12):
        put(agent, new_keys(8))
    engine.crash()
    assert start(agent).load(keys, range(4))


def test_deleted_blocks_are_saved_only_after_a_new_request(cluster, start):
    agent, peer = cluster.start(2)
    cluster.connected()
    engine = start(agent, LateEngine)
    keys = engine.prefill(PAGES)
    assert all(peer.open(LAYOUT).delete(keys[:4], deadline_ms=30_000))
    engine.report(PAGES)
    engine.flush()
    assert stored(agent, keys) == stored(agent, keys[4:]) == 4
    assert "were not saved" not in agent.log()

    engine.prefill([8, 9], keys[:2])
    engine.report([8, 9])
    engine.flush()
    assert stored(agent, keys[:4]) == stored(agent, keys[:2]) == 2


def test_deletion_before_the_shortage_holds(agent, engine):
    engine.report(reporting=False)
    keys = engine.prefill(PAGES)
    assert stored(agent, keys) == 8
    agent.open(LAYOUT).delete(keys, deadline_ms=30_000)
    engine.report(PAGES)
    assert stored(agent, keys) == 0


@pytest.mark.parametrize("cell", [False, True])
@pytest.mark.parametrize("kind", ["prompt", "model", "tenant"])
def test_evicted_blocks_are_counted_and_never_saved(agent, engine, kind, cell):
    keys = engine.prefill(PAGES, put(agent, new_keys(2)) + new_keys(6))
    others = engine.prefill(range(8, 12))
    selection = {
        "prompt": {"model": LAYOUT.model, "hashes": [key.hex() for key in keys]},
        "model": {"model": LAYOUT.model},
        "tenant": {"tenant_id": "default"},
    }[kind]
    spared = 4 if kind == "prompt" else 0
    for dry_run in True, False:
        assert post(agent, "/v1/evict", cell=cell, dry_run=dry_run, **selection)["blocks"] == 12 - spared
    engine.report(range(12))
    engine.report(reporting=False)
    assert stored(agent, keys + others) == stored(agent, others) == spared


def test_eviction_covers_saves_that_are_in_flight_or_queued(agent, engine, monkeypatch):
    reached = threading.Event()
    opened = threading.Event()
    copy = engine.device.copy

    def held_copy(runs):
        reached.set()
        assert opened.wait(PATIENCE_S)
        copy(runs)

    monkeypatch.setattr(engine.device, "copy", held_copy)
    keys = engine.prefill(PAGES)
    with ThreadPoolExecutor() as threads:
        threads.submit(engine.report, PAGES[:4])
        assert reached.wait(PATIENCE_S)
        threads.submit(engine.report, PAGES[4:])
        eventually(lambda: agent.metric("p2pkv_hbm_save_backlog_blocks") == 8)
        post(agent, "/v1/evict", everything=True)
        opened.set()
    assert stored(agent, keys) == 0


@pytest.mark.parametrize("way", ["drain", "shutdown"])
def test_last_copies_in_pages_are_handed_over(cluster, start, settings, way):
    agent, peer = cluster.start(2, settings=settings | {"peer.hand_over_s": 60})
    cluster.connected()
    engine = start(agent, LateEngine)
    keys = engine.prefill(PAGES)
    start(agent, LateEngine).prefill(range(4), keys[:4])
    reader = start(peer)
    if way == "drain":
        post(agent, "/v1/drain")
        eventually(lambda: get(agent, "/v1/drain")["can_go"], PATIENCE_S)
        assert get(agent, "/v1/drain")["left_behind"] == {}
        assert not engine.report()
        assert stored(agent, engine.prefill(PAGES)) == 0
        post(agent, "/v1/drain", undo=True)
        assert engine.report()
        agent.kill()
    else:
        assert agent.terminate() == 0
    assert reader.load(keys, PAGES)


def test_warm_up_includes_a_beginning_that_is_only_in_pages(cluster, start):
    [agent] = cluster.start()
    engine = start(agent, LateEngine)
    [peer] = cluster.start(seeds=(agent.address,))
    keys = new_keys(8)
    engine.look_up(keys)
    engine.prefill(PAGES, keys)
    engine.report(PAGES[4:])
    assert stored(agent, keys) == 4
    visible(peer.open(LAYOUT), keys)
    client = peer.client()
    client.warm(1 << 30)
    eventually(lambda: not client.warm().running, PATIENCE_S)
    assert stored(peer, keys) == 8


def test_late_saves_continue_after_a_restart_with_the_keeper(cluster, start):
    [agent] = cluster.start(keeper=True, settings={"state_dir": cluster.directory / "state"})
    start(agent, LateEngine).close()  # makes memory short
    engine = start(agent, LateEngine, can_save_late=True)
    eventually(lambda: engine.pool.poll_saves() and engine.pool.is_memory_short)
    assert get(agent, "/v1/status")["memory_short"], "also before the engine's next step"
    engine.pool.start_reporting()
    engine.report()
    keys = engine.prefill(PAGES, put(agent, new_keys(3)) + new_keys(5))
    agent.kill()
    agent.launch()
    agent.ready()
    visible(agent.open(LAYOUT), keys)
    assert stored(agent, keys) == 3
    eventually(lambda: second_copies(agent) == 3)
    engine.pool.expire(PAGES, [])
    eventually(lambda: stored(agent, keys) == 8, PATIENCE_S)
    assert second_copies(agent) == 0


@pytest.mark.parametrize("is_deleted", [False, True], ids=["evicted", "deleted"])
def test_only_evicted_prompts_make_memory_short(agent, start, is_deleted):
    engine = start(agent, LateEngine, is_short=False)
    prompts = [put(agent, new_keys(16)) for _ in range((4 << 20) // LAYOUT.block_bytes // 16 + 2)]
    assert not engine.report(reporting=False), "a full arena proves nothing"
    if is_deleted:
        post(agent, "/v1/evict", model=LAYOUT.model)
        engine.report(reporting=False)
    evicted_tokens = 'p2pkv_computed_tokens_total{cause="evicted"}'

    def miss_is_counted():
        with agent.client() as client:
            client.open(LAYOUT).match(prompts[0])
        return agent.metric(evicted_tokens)

    eventually(miss_is_counted, PATIENCE_S)
    assert engine.report(reporting=False) is not is_deleted
