"""Tests of ``P2PKVTier`` with vLLM's own types and a fake agent. Requires vLLM."""

from __future__ import annotations

import mmap
import os
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv import memfd
from p2pkv.errors import AgentUnavailable, Busy, ConfigError, InvalidArgument, LayoutMismatch
from p2pkv.types import Layout
from tests.cluster.agents import eventually

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run this with .venv-vllm (`make vllm`)")
    import numpy as np
    from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope
    from vllm.v1.kv_offload.base import LookupResult, ReqContext, ScheduleEndContext, make_offload_key
    from vllm.v1.kv_offload.tiering.base import JobResult, TransferJob
    from vllm.v1.metrics.cache_hit_source import CacheHitSource

    from p2pkv.connectors.vllm import P2PKVTier
    from p2pkv.connectors.vllm.common import metrics
    from p2pkv.connectors.vllm.common.hints import wants_prefetch
    from p2pkv.connectors.vllm.tier import internals, session, transfers
    from p2pkv.connectors.vllm.tier import manager as module

HIT, MISS, RETRY = LookupResult.HIT, LookupResult.MISS, LookupResult.RETRY
SLOTS, ROW = 16, 4096
HASHES = [bytes([i + 1]) * 32 for i in range(8)]
KEYS = [make_offload_key(h, 0) for h in HASHES]


class Clock:
    """A fake ``time`` module, which advances only when the test advances it or the code sleeps."""

    now = 100.0
    on_sleep: Callable[[], None] = staticmethod(lambda: None)

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.on_sleep()


def nonzero(series: dict[Any, Any]) -> dict[Any, Any]:
    return {labels: value for labels, value in series.items() if value}


@dataclass
class Engine:
    """A tier with its shared memory, and methods that call it as vLLM does."""

    tier: P2PKVTier
    memory: np.ndarray[Any, Any]
    agent: Any
    clock: Clock
    jobs: int = 0

    def request(self, name: str, keys: Sequence[bytes] = tuple(KEYS), **fields: Any) -> ReqContext:
        context = ReqContext(req_id=name, **fields)
        for i, key in enumerate(keys):
            context.set_offload_key_position(key, 16 * (i + 1))
        self.tier.on_new_request(context)
        return context

    def lookups(self, context: ReqContext, keys: Sequence[bytes] = tuple(KEYS)) -> list[LookupResult]:
        """Do what one scheduler step does: collect results, then look up every key."""
        self.tier.get_finished_jobs()
        return [self.tier.lookup(key, context) for key in keys]

    def job(self, context: ReqContext, keys: Sequence[bytes], slots: Sequence[int], *, load: bool) -> int:
        self.jobs += 1
        chunk_ids = np.array(slots, dtype=np.int32)
        submit = self.tier.submit_load if load else self.tier.submit_store
        submit(TransferJob(self.jobs, keys, chunk_ids, is_promotion=load, req_context=context))
        return self.jobs

    def finished(self) -> dict[int, JobResult]:
        return {result.job_id: result for result in self.tier.get_finished_jobs()}

    def step_ends(self, *, new: Sequence[str] = (), preempted: Sequence[str] = ()) -> None:
        self.tier.on_schedule_end(ScheduleEndContext(new, preempted))

    def counted(self, name: str) -> dict[tuple[str, ...], float]:
        stats = self.tier.get_stats()
        series = stats.data["data"].get(name, {}) if stats is not None else {}
        return nonzero(series) if name in metrics.zeroed_counters().data["data"] else dict(series)

    def hold_everywhere(self, hashes: Sequence[bytes], *, peer: Sequence[bytes] = ()) -> None:
        for layout in self.agent.opened:
            self.agent.blocks[layout.namespace].update({h: h[:1] * ROW for h in hashes})
        self.agent.at_peers.update(peer)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for each in (module, transfers):
        monkeypatch.setattr(each, "time", clock)
    return clock


@pytest.fixture
def region() -> Iterator[tuple[int, mmap.mmap]]:
    fd = memfd.create("primary")
    os.ftruncate(fd, SLOTS * ROW)
    memory = mmap.mmap(fd, SLOTS * ROW)
    yield fd, memory
    os.close(fd)


@pytest.fixture
def start(
    agent: Any, clock: Clock, region: tuple[int, mmap.mmap], make_layout: Callable[..., Layout]
) -> Iterator[Callable[..., Engine]]:
    tiers: list[P2PKVTier] = []
    agent.now = clock.monotonic

    def make(*, groups: int = 1, windowed: Sequence[int] = (), **options: Any) -> Engine:
        _, memory = region
        array = np.frombuffer(memory, dtype=np.uint8).reshape(SLOTS, ROW)
        spec = SimpleNamespace(config=SimpleNamespace(engine_id="e"))
        layouts = {g: make_layout(group=g, window_tokens=32 * (g in windowed)) for g in range(groups)}
        tier = P2PKVTier(spec, memoryview(array), "P2PKVTier", client=agent, layouts=layouts, **options)
        tiers.append(tier)
        return Engine(tier, array, agent, clock)

    yield make
    agent.run()
    for tier in tiers:
        tier.shutdown()


# --- lookups ---


def test_request_is_looked_up_with_one_query(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.hold_everywhere(HASHES[:3])
    request = engine.request("a")
    assert engine.lookups(request) == [RETRY] * 8
    assert engine.lookups(request) == [RETRY] * 8
    agent.run()
    assert engine.lookups(request) == [HIT] * 3 + [MISS] * 5
    assert agent.questions == [HASHES]


def test_query_includes_the_prefix_that_the_engine_already_has(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.lookups(engine.request("a"), KEYS[3:])
    assert (agent.questions, agent.before) == ([HASHES[3:]], [HASHES[:3]])


def test_an_open_lookup_does_not_keep_an_idle_engine_stepping(start: Callable[..., Engine]) -> None:
    engine = start()
    engine.lookups(engine.request("a"))
    assert not engine.tier.has_pending_work()


def test_response_after_the_deadline_is_still_a_miss(start: Callable[..., Engine], agent: Any, clock: Clock) -> None:
    engine = start(lookup_deadline_ms=50)
    engine.hold_everywhere(HASHES)
    request = engine.request("a")
    engine.lookups(request)
    clock.now += 0.051
    assert engine.lookups(request) == [MISS] * 8
    agent.run()
    assert engine.lookups(request) == [MISS] * 8
    assert engine.counted(metrics.LOOKUP_FAILURES) == {("timeout",): 8}


def test_each_group_has_its_own_namespace_and_keys_lose_their_group_number(
    start: Callable[..., Engine], agent: Any
) -> None:
    engine = start(groups=2)
    second = [make_offload_key(h, 1) for h in HASHES[:2]]
    agent.blocks[agent.opened[1].namespace][HASHES[0]] = bytes(ROW)
    request = engine.request("a", [*KEYS[:2], *second])
    engine.lookups(request, [*KEYS[:2], *second])
    agent.run()
    assert engine.lookups(request, [*KEYS[:2], *second]) == [MISS, MISS, HIT, MISS]
    assert agent.questions == [HASHES[:2], HASHES[:2]]


def test_long_prompt_sends_one_query_per_step(
    start: Callable[..., Engine], agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "KEYS_MAX", 3)
    engine = start()
    engine.hold_everywhere(HASHES)
    request = engine.request("a")
    for asked in ([3], [3, 3], [3, 3, 2]):
        assert engine.lookups(request)[-1] is RETRY
        assert [len(question) for question in agent.questions] == asked
        agent.run()
        engine.step_ends()
    assert engine.lookups(request) == [HIT] * 8


def test_scheduled_or_preempted_request_is_looked_up_again(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    request = engine.request("a")
    engine.lookups(request)
    agent.run()
    assert engine.lookups(request) == [MISS] * 8
    engine.hold_everywhere(HASHES)
    engine.step_ends(preempted=["a"])
    engine.lookups(request)
    agent.run()
    assert engine.lookups(request) == [HIT] * 8


def test_no_lookups_or_loads_while_weights_are_unverified(
    start: Callable[..., Engine], agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = start()
    engine.hold_everywhere(HASHES)
    monkeypatch.setattr(engine.tier._weights, "use", lambda: None)  # unverified, and not on the engine's thread
    request = engine.request("a")
    assert engine.lookups(request) == [MISS] * 8
    load = engine.job(request, KEYS[:1], [0], load=True)
    assert not engine.finished()[load].success
    assert not agent.questions


def test_cache_hit_source_distinguishes_local_from_peer(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.hold_everywhere(HASHES[:2], peer=[HASHES[1]])
    request = engine.request("a")
    engine.lookups(request)
    agent.run()
    engine.lookups(request, KEYS[:1])
    assert engine.tier.cache_hit_source is CacheHitSource.HOST
    engine.lookups(request, KEYS[1:2])
    assert engine.tier.cache_hit_source is CacheHitSource.P2P


# --- routers' hints ---


def hinted(*action_types: str, version: str = "1.0") -> KvHintsEnvelope:
    """Build a hint as Dynamo's router does. Its source address must never be contacted."""
    payload = {"source_control_endpoint": "tcp://192.0.2.1:1", "block_hashes": [1]}
    return KvHintsEnvelope("0.1", "m", [KvHintAction("a", each, version, payload) for each in action_types])


def test_prefetch_hint_fetches_blocks_from_peers(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.hold_everywhere(HASHES[:4], peer=HASHES[1:4])
    agent.sooner_computed.add(HASHES[3])
    request = engine.request("a", kv_hints=hinted("kv.fetch", "kv.prefetch"))
    engine.lookups(request)
    agent.run()
    assert engine.lookups(request)[:5] == [HIT, HIT, HIT, MISS, MISS]
    assert wants_prefetch(request.kv_hints)
    engine.tier.prefetch(KEYS, request)
    assert agent.prefetched == [HASHES[1:4]]
    assert not engine.tier.has_pending_work()
    agent.run()
    engine.finished()
    assert not engine.tier._prefetches


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"kv_hints": hinted("kv.fetch", "cpu.retain")},
        {"kv_hints": hinted("kv.prefetch", version="2.0")},
        {"kv_hints": {"actions": "kv.prefetch"}},
        {"kv_transfer_params": {"remote_kv_source": {"remote_host": "192.0.2.1", "remote_port": 1}}},
    ],
)
def test_unknown_and_malformed_hints_are_ignored(
    start: Callable[..., Engine], agent: Any, fields: dict[str, Any]
) -> None:
    engine = start()
    engine.hold_everywhere(HASHES[:2], peer=HASHES[:2])
    request = engine.request("a", **fields)
    engine.lookups(request)
    agent.run()
    assert engine.lookups(request)[:3] == [HIT, HIT, MISS]
    assert not wants_prefetch(request.kv_hints)


def test_prefetch_hints_are_bounded_and_skip_missing_blocks(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.lookups(request := engine.request("missing"))
    agent.run()
    engine.finished()
    engine.tier.prefetch(KEYS, request)
    assert not agent.prefetched
    engine.hold_everywhere(HASHES, peer=HASHES)
    engine.lookups(request := engine.request("held"))
    agent.run()
    engine.finished()
    for _ in range(3 * module.PREFETCHES_MAX):
        engine.tier.prefetch(KEYS, request)
    assert len(agent.prefetched) == module.PREFETCHES_MAX


# --- jobs ---


def test_stored_blocks_load_into_other_slots(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    request = engine.request("a")
    for slot in range(3):
        engine.memory[slot] = 10 + slot
    store = engine.job(request, KEYS[:3], [0, 1, 2], load=False)
    assert engine.finished() == {}
    assert engine.tier.has_pending_work()
    agent.run()
    assert engine.finished()[store].success
    load = engine.job(request, KEYS[:3], [9, 7, 8], load=True)
    agent.run()
    result = engine.finished()[load]
    assert result.success
    assert result.transfer_bytes == 3 * ROW
    assert [set(engine.memory[slot].tolist()) for slot in (9, 7, 8)] == [{10}, {11}, {12}]
    assert not engine.tier.has_pending_work()


def test_failed_load_is_a_miss_for_that_request_only(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.hold_everywhere(HASHES)
    request, other = engine.request("a"), engine.request("b")
    engine.lookups(request)
    agent.run()
    engine.lookups(request)
    agent.gone.add(HASHES[1])
    load = engine.job(request, KEYS[:3], [0, 1, 2], load=True)
    agent.run()
    result = engine.finished()[load]
    assert not result.success
    assert result.successful_keys == [KEYS[0], KEYS[2]]
    # vLLM does not look up blocks that its primary tier has. If it evicts them, they are loaded again.
    assert engine.lookups(request, KEYS[:4]) == [HIT, MISS, HIT, HIT]
    engine.step_ends(preempted=["a"])
    engine.lookups(request)
    engine.lookups(other)
    agent.run()
    assert engine.lookups(request, KEYS[:3]) == [HIT, MISS, HIT]
    assert engine.lookups(other)[1] is HIT
    assert engine.counted(metrics.LOAD_FAILURES) == {("missing",): 1, ("evicted",): 2}


def test_job_with_two_groups_finishes_after_both_parts(start: Callable[..., Engine], agent: Any) -> None:
    engine = start(groups=2)
    request = engine.request("a")
    other_group = make_offload_key(HASHES[0], 1)
    engine.memory[0], engine.memory[1] = 5, 6
    store = engine.job(request, [KEYS[0], other_group], [0, 1], load=False)
    agent.run()
    assert engine.finished()[store].success
    stored = [agent.blocks[layout.namespace][HASHES[0]][0] for layout in agent.opened]
    assert stored == [5, 6]


def test_store_fails_immediately_when_the_queue_is_full(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    request = engine.request("a")
    agent.fill_queue()
    store = engine.job(request, KEYS[:2], [0, 1], load=False)
    assert not engine.finished()[store].success
    assert not engine.tier.has_pending_work()
    assert engine.counted(metrics.STORE_REJECTED) == {("busy",): 2}


def test_open_jobs_are_bounded(start: Callable[..., Engine], agent: Any) -> None:
    engine = start(open_jobs_max=2)
    request = engine.request("a")
    jobs = [engine.job(request, [KEYS[i]], [i], load=False) for i in range(3)]
    assert list(engine.finished()) == [jobs[2]]
    agent.run()
    assert all(result.success for result in engine.finished().values())


def test_an_agent_that_dies_turns_lookups_into_misses_and_jobs_into_failures(
    start: Callable[..., Engine], agent: Any
) -> None:
    engine = start()
    engine.hold_everywhere(HASHES)
    loading, asking = engine.request("a"), engine.request("b")
    engine.lookups(asking)
    load = engine.job(loading, KEYS[:2], [0, 1], load=True)
    store = engine.job(loading, KEYS[2:4], [2, 3], load=False)
    agent.die()
    results = engine.finished()
    assert not results[load].success
    assert results[load].successful_keys == []
    assert not results[store].success
    assert engine.lookups(asking) == [MISS] * 8
    assert engine.lookups(engine.request("c")) == [MISS] * 8
    assert not engine.tier.has_pending_work()


def test_draining_waits_for_every_job(start: Callable[..., Engine], agent: Any, clock: Clock) -> None:
    engine = start()
    store = engine.job(engine.request("a"), KEYS[:1], [0], load=False)
    clock.on_sleep = agent.run
    engine.tier.drain_jobs()
    assert engine.finished()[store].success


def test_reset_with_unknown_weights_hides_older_blocks(start: Callable[..., Engine], agent: Any, clock: Clock) -> None:
    engine = start()
    engine.hold_everywhere(HASHES)
    opened = threading.Event()
    agent.on_open = opened.set
    engine.tier.drain_jobs()
    engine.lookups(engine.request("a"))
    assert opened.wait(10)
    eventually(lambda: engine.tier._session.current)
    before, after = (layout.revision for layout in agent.opened)
    assert (before, after[:4]) == ("r", "own-")
    assert len(agent.regions) == 1
    request = engine.request("b")
    engine.lookups(request)
    agent.run()
    assert engine.lookups(request) == [MISS] * 8


def test_weight_change_never_blocks_on_a_hung_agent_and_is_logged(
    start: Callable[..., Engine], agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    monkeypatch.setattr(session.logger, "info", told.append)
    engine = start()
    opening, answers = threading.Event(), threading.Event()

    def hang() -> None:
        opening.set()
        assert answers.wait(60)

    agent.on_open = hang
    for request in ("a", "b"):
        engine.tier.drain_jobs()
        assert engine.lookups(engine.request(request)) == [MISS] * 8
        assert opening.wait(10)
    assert not answers.is_set()
    answers.set()
    eventually(lambda: engine.tier._session.current)
    assert engine.tier._session.current.caches[0].layout == agent.opened[-1]
    assert len({layout.revision for layout in agent.opened}) == 3, "the weights of the start, and twice others"
    assert told == [session.SHARED_MESSAGE, session.PRIVATE_MESSAGE]


def test_sharing_survives_a_reset_if_weights_are_fixed(start: Callable[..., Engine], agent: Any, clock: Clock) -> None:
    engine = start(new_weights_on_reset=False)
    engine.hold_everywhere(HASHES)
    engine.tier.drain_jobs()
    request = engine.request("a")
    engine.lookups(request)
    agent.run()
    assert engine.lookups(request) == [HIT] * 8


def test_shutdown_does_not_wait_for_a_hung_agent(start: Callable[..., Engine], agent: Any, clock: Clock) -> None:
    engine = start()
    engine.job(engine.request("a"), KEYS[:1], [0], load=False)
    before = clock.now
    engine.tier.shutdown()
    assert agent.closed
    assert clock.now - before <= module.SHUTDOWN_DRAIN_S + 0.1


# --- the session ---


@pytest.mark.parametrize("refusal", [AgentUnavailable("not yet"), LayoutMismatch("differs", fields=("block_bytes",))])
def test_an_engine_starts_without_its_agent_and_finds_it_later(start, agent, refusal) -> None:
    agent.open_refusal = refusal
    tried_again = threading.Event()
    engine = start()
    request = engine.request("a")
    assert engine.lookups(request) == [MISS] * 8
    store = engine.job(request, KEYS[:1], [0], load=False)
    assert not engine.finished()[store].success

    def come_up() -> None:
        agent.open_refusal = None
        tried_again.set()

    agent.on_open = come_up
    assert tried_again.wait(10)
    eventually(lambda: engine.tier._session.current)
    engine.hold_everywhere(HASHES)
    request = engine.request("b")
    engine.lookups(request)
    agent.run()
    assert engine.lookups(request) == [HIT] * 8


def test_an_invalid_layout_stops_the_engine_from_starting(start: Callable[..., Engine], agent: Any) -> None:
    agent.open_refusal = InvalidArgument("too large")
    with pytest.raises(InvalidArgument):
        start()
    assert agent.closed


def test_an_unknown_option_is_an_error_that_names_the_nearest(start: Callable[..., Engine]) -> None:
    with pytest.raises(ConfigError, match="lookup_deadline_ms"):
        start(lookup_deadline=5)
    with pytest.raises(ConfigError, match="load_deadline_ms"):
        start(load_deadline_ms="soon")


# --- metrics ---


def test_every_reported_metric_is_defined_with_its_labels(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.hold_everywhere(HASHES[:2], peer=HASHES[:1])
    request = engine.request("a")
    engine.lookups(request)
    engine.job(request, KEYS[4:5], [4], load=False)
    agent.run()
    engine.lookups(request)
    engine.job(request, KEYS[:3], [0, 1, 2], load=True)
    agent.run()
    engine.finished()
    stats = engine.tier.get_stats()
    assert stats is not None
    observed = {name: nonzero(series) for name, series in stats.data["data"].items()}
    definitions = P2PKVTier.build_metric_definitions({})
    for name, values in observed.items():
        for labels in values:
            assert len(labels) == len(definitions[name].labelnames), name
    assert observed[metrics.LOOKUP_BLOCKS] == {("peer",): 1, ("local",): 1, ("miss",): 6}
    assert observed[metrics.LOAD_BYTES] == {("peer",): ROW, ("local",): ROW}
    assert observed[metrics.LOAD_FAILURES] == {("missing",): 1}
    assert observed[metrics.STORE_BYTES] == {(): ROW}
    assert engine.tier.get_stats() is None


def test_blocks_cheaper_to_recompute_are_not_counted_as_misses(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.hold_everywhere(HASHES[:4], peer=HASHES[:4])
    agent.sooner_computed = set(HASHES[2:4])
    request = engine.request("a")
    engine.lookups(request)
    agent.run()
    assert engine.lookups(request, KEYS[:3]) == [HIT, HIT, MISS]
    agent.sooner_computed = {HASHES[1]}
    agent.gone.add(HASHES[0])
    engine.job(request, KEYS[:2], [0, 1], load=True)
    agent.run()
    engine.finished()
    stats = engine.tier.get_stats()
    assert stats is not None
    assert nonzero(stats.data["data"][metrics.LOOKUP_BLOCKS]) == {("peer",): 2, ("recompute",): 2, ("miss",): 4}
    assert nonzero(stats.data["data"][metrics.LOAD_FAILURES]) == {("recompute",): 1, ("missing",): 1}


# --- lookup timeouts and the prefill rate ---


def test_only_one_request_waits_for_a_hung_agent(start: Callable[..., Engine], agent: Any, clock: Clock) -> None:
    engine = start()
    engine.hold_everywhere(HASHES)
    first = engine.request("first")
    assert engine.lookups(first) == [RETRY] * 8
    clock.now += 1.1
    assert engine.lookups(first) == [MISS] * 8
    assert engine.lookups(engine.request("second")) == [MISS] * 8
    assert len(agent.questions) == 1
    agent.run()
    engine.finished()
    third = engine.request("third")
    engine.lookups(third)
    agent.run()
    assert engine.lookups(third) == [HIT] * 8
    assert engine.counted(metrics.LOOKUP_FAILURES) == {("timeout",): 8, ("busy",): 8}


def test_lookup_timeout_is_bounded_by_prefill_time(start: Callable[..., Engine], agent: Any, clock: Clock) -> None:
    engine = start()
    for number in range(6):
        computed(engine, f"r{number}", KEYS, 0.01 * len(KEYS))
    agent.run()
    engine.finished()
    request = engine.request("asks")
    assert engine.lookups(request) == [RETRY] * 8
    clock.now += 0.07
    assert engine.lookups(request) == [RETRY] * 8
    clock.now += 0.02
    assert engine.lookups(request) == [MISS] * 8


def test_response_within_the_wait_budget_needs_no_extra_step(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.hold_everywhere(HASHES[:2])
    agent.answers_while_waited = True
    context = engine.request("r")
    assert engine.lookups(context)[:3] == [LookupResult.HIT, LookupResult.HIT, LookupResult.MISS]


def test_wait_budget_is_per_step_not_per_request(start: Callable[..., Engine], agent: Any) -> None:
    engine = start(lookup_wait_ms=2.0)
    for number in range(100):
        engine.lookups(engine.request(f"r{number}"), [bytes([number]) * 16 + bytes(4)])
    assert 0 < sum(agent.waited_ms) <= 100.0, "each wait is for what is left"
    assert max(agent.waited_ms) <= 2.0
    waits = len([wait for wait in agent.waited_ms if wait > 0])
    engine.lookups(engine.request("late"), [bytes([200]) * 16 + bytes(4)])
    assert len([wait for wait in agent.waited_ms if wait > 0]) == waits, "the step's patience is used up"
    engine.step_ends()
    engine.lookups(engine.request("next"), [bytes([201]) * 16 + bytes(4)])
    assert len([wait for wait in agent.waited_ms if wait > 0]) > waits


@pytest.mark.skipif(not internals.DEFERS_RELEASE, reason="this vLLM cannot fail a load while it holds slots")
@pytest.mark.parametrize("hangs", [True, False])
def test_load_fails_before_its_timeout_only_if_the_agent_hangs(
    start: Callable[..., Engine], agent: Any, hangs: bool
) -> None:
    engine = start(cost_aware=False)
    job = engine.job(engine.request("r"), KEYS[:2], [0, 1], load=True)
    slow_load, results = agent._waiting.pop(), {}
    for _ in range(6):
        engine.clock.now += 1.0
        results |= engine.finished()
        if not hangs:
            agent.run()
    assert {number: result.success for number, result in results.items()} == ({job: False} if hangs else {})
    assert engine.counted(metrics.LOAD_FAILURES) == ({("late",): 2} if hangs else {})

    agent._waiting.append(slow_load)
    agent.run()
    engine.finished()
    engine.hold_everywhere(HASHES)
    job = engine.job(engine.request("next"), KEYS[:2], [2, 3], load=True)
    assert not engine.finished(), "the agent is responsive again"
    agent.run()
    assert engine.finished()[job].success


def test_zero_wait_budget_never_blocks(start: Callable[..., Engine], agent: Any) -> None:
    engine = start(lookup_wait_ms=0)
    engine.lookups(engine.request("r"))
    assert not any(agent.waited_ms)


def computed(engine: Engine, name: str, keys: Sequence[bytes], seconds: float) -> None:
    """Schedule a request, let its prefill time pass, and offer its blocks."""
    context = engine.request(name, keys)
    engine.step_ends(new=[name])
    engine.clock.now += seconds
    engine.step_ends()
    engine.job(context, keys, list(range(len(keys))), load=False)
    engine.tier.on_request_finished(context)


def test_prefill_rate_uses_the_full_attention_group(start: Callable[..., Engine], agent: Any) -> None:
    engine, full = start(groups=2, windowed=[0]), [make_offload_key(h, 1) for h in HASHES]
    for number in range(6):
        computed(engine, f"r{number}", [KEYS[0], *full], 0.1 * len(full))
    agent.run()
    engine.lookups(engine.request("asks", full), full)
    assert agent.prefill_rates[-1].block_us == pytest.approx(100_000, rel=0.01)


def test_prefill_rate_is_sent_with_lookups_and_loads(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    for number in range(6):
        computed(engine, f"r{number}", KEYS, 0.1 * len(KEYS))
    agent.run()
    engine.lookups(engine.request("asks"))
    assert agent.prefill_rates[-1].block_us == pytest.approx(100_000, rel=0.01)
    engine.job(engine.request("loads"), KEYS, list(range(len(KEYS))), load=True)
    assert agent.prefill_rates[-1].block_us == pytest.approx(100_000, rel=0.01)


def test_prefill_rate_is_not_sent_without_cost_aware(start: Callable[..., Engine], agent: Any) -> None:
    engine = start(cost_aware=False)
    for number in range(6):
        computed(engine, f"r{number}", KEYS, 0.1 * len(KEYS))
    engine.lookups(engine.request("asks"))
    assert {pace.block_us for pace in agent.prefill_rates} == {0}


def test_query_is_retried_next_step_when_the_socket_is_full(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.hold_everywhere(HASHES)
    first, second = engine.request("a"), engine.request("b")
    engine.lookups(first)
    agent.refusal = Busy("the agent does not read its socket")
    assert engine.lookups(second) == [RETRY] * 8
    agent.refusal = None
    engine.step_ends()
    engine.lookups(second)
    agent.run()
    assert engine.lookups(second) == [HIT] * 8


def test_response_is_read_during_a_step_longer_than_the_deadline(start: Callable[..., Engine], agent: Any) -> None:
    engine = start()
    engine.hold_everywhere(HASHES)
    request = engine.request("a")
    assert engine.tier.lookup(KEYS[0], request) is RETRY
    agent.run()
    engine.clock.now += 5
    assert engine.tier.lookup(KEYS[1], request) is HIT


def test_parts_of_a_long_load_are_sent_as_earlier_ones_finish(
    start: Callable[..., Engine], agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transfers, "KEYS_PER_MESSAGE", 3)
    engine = start(open_jobs_max=1)
    engine.hold_everywhere(HASHES)
    job = engine.job(engine.request("a"), KEYS, range(8), load=True)
    for _ in range(2):
        agent.run()
        assert engine.finished() == {}
    agent.run()
    assert engine.finished()[job].success
    assert engine.memory[:8, 0].tolist() == [key[0] for key in HASHES]
