"""A stopping engine's late saves, with a real agent."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.connectors.pages import expiry, pool, save_wait, worker
from p2pkv.errors import Busy
from p2pkv.wire.pages import FinishSaves
from tests.cluster import switched_agent
from tests.cluster.agents import FOREVER_MS, eventually, in_arena
from tests.cluster.blocks import new_keys
from tests.pages.engine import LAYOUT, PATIENCE_S
from tests.pages.late_engine import LateEngine

pytestmark = pytest.mark.cluster
PROMPT_BLOCKS = 8
ARENA_BLOCKS = (4 << 20) // LAYOUT.block_bytes
ARENA_PROMPTS = ARENA_BLOCKS // PROMPT_BLOCKS


@pytest.fixture
def limit():
    return "arena"


@pytest.fixture
def agent(cluster, limit):
    capacity = "4MiB" if limit == "arena" else "64MiB"
    settings = {"store.extent": "1MiB"} if limit == "arena" else {"store.quotas": "default=4MiB"}
    [started] = cluster.start(capacity=capacity, program=switched_agent.PROGRAM, settings=settings)
    switched_agent.set_short(started.socket, True)
    yield started
    started.continue_tree()


@pytest.fixture
def start_late(agent, start, monkeypatch):
    monkeypatch.setattr(save_wait, "HUNG_S", PATIENCE_S)

    def start_engine():
        started = start(agent, LateEngine, pages=256, ranks=2, direct=False, can_save_late=True)
        eventually(lambda: started.pool.poll_saves() and started.pool.is_memory_short)
        started.pool.start_reporting()
        eventually(lambda: started.pool._has_reported_all())
        return started

    return start_engine


@pytest.fixture
def engine(start_late):
    return start_late()


def fill(engine, count):
    """Compute prompts, and return them with the most recently used first."""
    prompts = [new_keys(PROMPT_BLOCKS) for _ in range(count)]
    for keys in reversed(prompts):
        engine.look_up(keys)
    for number, keys in enumerate(prompts):  # the pool takes the pages that were filled first as the most recent
        engine.prefill(range(number * PROMPT_BLOCKS, (number + 1) * PROMPT_BLOCKS), keys)
    return prompts


def stored(agent, keys):
    with agent.client() as client:
        return sum(in_arena(client.open(LAYOUT), keys))


def dropped(agent, reason):
    return agent.metric(f'p2pkv_hbm_dropped_saves_total{{reason="{reason}"}}')


def hold_copies(engine, monkeypatch):
    """Make the workers' copies wait for the returned event."""
    released = threading.Event()
    copy = engine.device.copy

    def held_copy(runs):
        assert released.wait(PATIENCE_S)
        copy(runs)

    monkeypatch.setattr(engine.device, "copy", held_copy)
    return released


def test_saves_begin_with_the_stop_and_include_later_pages(agent, engine):
    [keys] = fill(engine, 1)
    assert stored(agent, keys) == 0
    engine.pool.begin_stop()
    eventually(lambda: stored(agent, keys) == PROMPT_BLOCKS, PATIENCE_S)
    later = engine.prefill(range(100, 104))
    eventually(lambda: stored(agent, later) == 4, PATIENCE_S)


@pytest.mark.parametrize(("limit", "report_pages"), [("arena", 8), ("arena", 4_096), ("quota", 4_096)])
def test_older_prompts_do_not_evict_the_newest_from_a_small_arena(agent, engine, monkeypatch, report_pages):
    monkeypatch.setattr(expiry, "UPDATE_PAGES_MAX", report_pages)
    fill(engine, ARENA_BLOCKS // PROMPT_BLOCKS)  # earlier prompts fill the arena
    engine.pool.expire(range(ARENA_BLOCKS), [])
    eventually(engine.pool._has_reported_all, PATIENCE_S)
    engine.pool.clear()
    prompts = fill(engine, 2 * ARENA_BLOCKS // PROMPT_BLOCKS)
    engine.pool.finish_saves()
    # Of so small an arena, the eviction policy selects a quarter in advance, which may include a few of these blocks.
    assert sum(stored(agent, keys) for keys in prompts[:9]) > 8 * PROMPT_BLOCKS
    assert dropped(agent, "no_space") > 0


def test_worker_that_stops_alone_waits_for_all_saves(agent, engine):
    [keys] = fill(engine, 1)
    engine.workers[1].finish_saves()
    assert stored(agent, keys) == PROMPT_BLOCKS


def test_full_connection_does_not_end_the_wait(agent, engine, monkeypatch):
    [keys] = fill(engine, 1)
    connection = engine.workers[1]._agent.connection
    submit = connection.submit
    refusals = [Busy("too many requests are in flight")]

    def submit_unless_full(message, on_answer):
        if isinstance(message, FinishSaves) and refusals:
            raise refusals.pop()
        return submit(message, on_answer)

    monkeypatch.setattr(connection, "submit", submit_unless_full)
    engine.workers[1].finish_saves()
    assert stored(agent, keys) == PROMPT_BLOCKS


def test_finish_outlasts_the_timeout_of_a_report(agent, engine, monkeypatch):
    [keys] = fill(engine, 1)
    released = hold_copies(engine, monkeypatch)
    engine.pool.begin_stop()
    eventually(lambda: engine.pool._has_reported_all(), PATIENCE_S)

    def finish():
        engine.pool.finish_saves()
        return released.is_set(), stored(agent, keys)

    with ThreadPoolExecutor() as threads:
        finished = threads.submit(finish)
        eventually(lambda: engine.pool._has_finished_saves)
        assert stored(agent, keys) == 0
        released.set()
        assert finished.result(PATIENCE_S) == (True, PROMPT_BLOCKS)


@pytest.mark.parametrize("waiter", ["scheduler", "worker"])
@pytest.mark.parametrize("fault", ["hung", "absent"])
def test_faulty_agent_does_not_stall_a_stop(agent, engine, monkeypatch, fault, waiter):
    for module in (pool, worker):
        monkeypatch.setattr(module, "STOP_S", FOREVER_MS / 1000)
    fill(engine, 1)
    if fault == "hung":
        monkeypatch.setattr(save_wait, "HUNG_S", 0.0)
        agent.stop_tree()
    else:
        agent.kill()
    (engine.pool if waiter == "scheduler" else engine.workers[0]).finish_saves()


def test_close_waits_only_briefly_for_a_hung_agent(agent, engine, monkeypatch):
    join_timeouts_s = []
    monkeypatch.setattr(engine.pool._reconnect._thread, "join", join_timeouts_s.append)
    agent.stop_tree()
    engine.compute(new_keys(1), [0])
    eventually(lambda: not engine.pool._unpublished)
    engine.pool.close()
    assert join_timeouts_s == [pool.CLOSE_S]


def test_dead_worker_ends_the_wait(agent, engine, monkeypatch):
    monkeypatch.setattr(pool, "STOP_S", FOREVER_MS / 1000)
    fill(engine, 1)
    released = hold_copies(engine, monkeypatch)
    checks = []
    engine.pool.finish_saves(has_lost_workers=lambda: checks.append("lost") or True)
    released.set()
    assert checks == ["lost"]


def test_agent_ends_the_wait_for_a_stuck_worker(agent, engine, monkeypatch, caplog):
    monkeypatch.setattr(pool, "STOP_S", FOREVER_MS / 1000)
    monkeypatch.setattr(expiry, "UPDATE_PAGES_MAX", 1)  # as in a large pool, many reports time out in turn
    fill(engine, 8)
    engine.workers[0].close()
    engine.pool.finish_saves()
    assert "did not finish saving" in caplog.text
    assert not engine.pool._has_reported_all()


def test_stop_that_is_cut_short_counts_its_losses(agent, engine):
    fill(engine, 1)
    engine.workers[0].close()
    engine.pool.begin_stop()
    eventually(lambda: agent.metric("p2pkv_hbm_save_backlog_blocks") == PROMPT_BLOCKS, PATIENCE_S)
    engine.pool.close()
    eventually(lambda: dropped(agent, "engine_gone") == PROMPT_BLOCKS, PATIENCE_S)
    assert dropped(agent, "page_reused") == 0


def hits(agent, prompts):
    """Return the number of blocks that the prompts would hit."""
    with agent.client() as client:
        cache = client.open(LAYOUT)
        return sum([*in_arena(cache, keys), False].index(False) for keys in prompts)


@pytest.mark.parametrize("limit", ["arena", "quota"])
def test_pages_that_are_filled_or_hit_during_the_stop_displace_the_oldest_prompts(agent, engine):
    *prompts, oldest = fill(engine, 2 * ARENA_PROMPTS)
    engine.pool.begin_stop()
    eventually(engine.pool._has_reported_all, PATIENCE_S)
    assert stored(agent, oldest) == 0
    engine.look_up([], own_hit=oldest)
    answers = [engine.prefill(range(page, page + PROMPT_BLOCKS)) for page in range(200, 232, PROMPT_BLOCKS)]
    engine.pool.finish_saves()
    newest = [*answers, oldest, *prompts[:3]]
    assert hits(agent, newest) == len(newest) * PROMPT_BLOCKS


def test_request_that_is_admitted_during_the_stop_keeps_its_old_prefix(agent, engine):
    oldest = fill(engine, 2 * ARENA_PROMPTS)[-1]
    turn = new_keys(4)
    engine.look_up(turn, own_hit=oldest)
    engine.pool.begin_stop()
    eventually(engine.pool._has_reported_all, PATIENCE_S)
    engine.prefill(range(200, 204), turn)
    engine.pool.finish_saves()
    assert hits(agent, [oldest + turn]) == PROMPT_BLOCKS + 4


@pytest.mark.parametrize(("limit", "first_to_stop"), [("arena", "idle"), ("arena", "busy"), ("quota", "idle")])
def test_newer_prompts_of_one_stopping_engine_go_before_older_ones_of_another(agent, start_late, first_to_stop):
    idle, busy = start_late(), start_late()
    old = fill(idle, ARENA_PROMPTS)
    new = fill(busy, ARENA_PROMPTS * 3 // 4)
    for engine in (idle, busy) if first_to_stop == "idle" else (busy, idle):
        engine.pool.finish_saves()
    assert hits(agent, new) == len(new) * PROMPT_BLOCKS
    assert hits(agent, old[:1]) == PROMPT_BLOCKS


@pytest.mark.parametrize("limit", ["arena", "quota"])
@pytest.mark.parametrize("saved", ["before the stop", "after the stop"])
def test_stop_does_not_displace_newer_prompts_of_a_running_engine(agent, start_late, saved):
    stopping, running = start_late(), start_late()
    old = fill(stopping, ARENA_PROMPTS)
    new = fill(running, ARENA_PROMPTS // 2)
    if saved == "after the stop":
        stopping.pool.finish_saves()
    running.report(reversed(range(len(new) * PROMPT_BLOCKS)))
    stopping.pool.finish_saves()
    assert hits(agent, new) == len(new) * PROMPT_BLOCKS
    assert hits(agent, old[:3]) == 3 * PROMPT_BLOCKS


def test_running_request_is_newer_than_the_prompts_that_were_looked_up_after_it(agent, start_late):
    stopping, other = start_late(), start_late()
    [running] = fill(stopping, 1)
    stopping.pool._pages_in_use = lambda: set(range(PROMPT_BLOCKS))
    fill(other, 2 * ARENA_PROMPTS)
    other.pool.finish_saves()
    stopping.pool.finish_saves()
    assert hits(agent, [running]) == PROMPT_BLOCKS


def test_answers_do_not_displace_their_own_prompts(agent, engine):
    prompts = fill(engine, ARENA_PROMPTS * 3 // 4)
    engine.pool._pages_in_use = lambda: set(range(len(prompts) * PROMPT_BLOCKS))
    engine.pool.begin_stop()
    eventually(engine.pool._has_reported_all, PATIENCE_S)
    engine.prefill(range(ARENA_BLOCKS, 2 * ARENA_BLOCKS))
    engine.pool.finish_saves()
    assert hits(agent, prompts) == len(prompts) * PROMPT_BLOCKS
