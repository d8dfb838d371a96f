"""Tests of which engine a request is routed to, given the engines' caches, load and speed."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pkv.errors import ConfigError
from p2pkv.fetch.plan import Estimate, Prefill, Source, plan
from p2pkv.scheduler.engines.endpoint import STALL_S, TRIAL_S, Endpoint, ServedModel
from p2pkv.scheduler.engines.load import EngineLoad, Prefills
from p2pkv.scheduler.engines.prefill_rate import SAMPLES_MIN, SLOW_SAMPLE_TTL_S, PrefillEstimator
from p2pkv.scheduler.engines.read_rates import ReadRates, SourceSpeed
from p2pkv.scheduler.plugins import Candidate, Request
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.routing.in_flight import KEYS_MAX, InFlightPrompts
from p2pkv.scheduler.routing.placement import SHORTLIST_SIZE, ordered
from p2pkv.scheduler.routing.predict import NO_MATCH, PrefixMatch, predict
from p2pkv.scheduler.routing.prompt_reader import cache_of
from p2pkv.types import Tier

LLM_D = """
apiVersion: llm-d.ai/v1alpha1
kind: EndpointPickerConfig
plugins:
- type: queue-scorer
- type: prefix-cache-scorer
  name: prefix
  parameters: {prefixMatchInfoProducerName: precise-prefix-cache-producer}
- type: max-score-picker
- type: single-profile-handler
- type: decode-filter
- type: precise-prefix-cache-producer
  parameters:
dataLayer: {sources: []}
schedulingProfiles:
- name: default
  plugins:
  - pluginRef: decode-filter
  - pluginRef: queue-scorer
  - pluginRef: prefix
    weight: 2
  - pluginRef: max-score-picker
"""
PICKERS = ("max-score", "weighted-random", "power-of-two")
TOKENS = 4096
BLOCKS = TOKENS // 16
KEYS = range(BLOCKS)


def engine(node: int, *, token_s: float = 1e-4, **load: float) -> Endpoint:
    made = Endpoint(f"http://10.0.0.{node}:8000", node)
    made.models = {"m": ServedModel("m", "")}
    made.load, made.pace.token_s = EngineLoad(**load), token_s
    return made


def order(
    policy: RoutingPolicy, endpoints: list[Endpoint], held: dict[int, int], *, token_bytes: float = 0.0
) -> list[int]:
    """Return the engines' node ids, best first."""
    nodes = {node: (tokens // 16, (0, tokens // 16, 0, 0)) for node, tokens in held.items()}
    match = PrefixMatch(max(held.values(), default=0) // 16, KEYS, 16, token_bytes, nodes, next(iter(held), 0))
    request = Request("m", TOKENS, BLOCKS)
    return [each.endpoint.node for each in ordered(policy, endpoints, request, match)]


def test_a_request_goes_where_its_prefix_is() -> None:
    assert order(RoutingPolicy(), [engine(2), engine(3), engine(4)], {3: 4096}, token_bytes=1e5)[0] == 3


def test_request_moves_when_the_queue_is_longer_than_a_pull() -> None:
    engines = [engine(2), engine(3, waiting=2)]
    assert order(RoutingPolicy(), engines, {3: 4096}, token_bytes=1e4) == [2, 3]
    assert order(RoutingPolicy(), [engine(2), engine(3)], {3: 4096}, token_bytes=1e4) == [3, 2]


@pytest.mark.parametrize("foreign", [0, 1])
@pytest.mark.parametrize("end_before_the_scrape_does", [False, True])
def test_own_requests_in_stale_metrics_are_not_a_queue(foreign: int, end_before_the_scrape_does: bool) -> None:
    idle = engine(2)
    own = [idle.pace.begin(0.0, 0.1) for _ in range(3)]
    steps = [
        lambda: idle.take(EngineLoad(waiting=3 + foreign), 0.0),
        lambda: [idle.pace.end(each, 0.0, 0) for each in own],
    ]
    for step in reversed(steps) if end_before_the_scrape_does else steps:
        step()
    [found] = predict([idle], Request("m", TOKENS, BLOCKS), PrefixMatch(0, KEYS, 16, 1e5, {}))
    assert found.queue_s == pytest.approx(foreign * found.prefill_s)


def test_a_burst_on_one_prefix_spreads_once_a_pull_is_faster_than_the_queue() -> None:
    engines = [engine(2), engine(3)]
    for _ in range(20):
        engines[1].pace.begin(0.0, 0.01)
    assert order(RoutingPolicy(), engines, {3: 4096}, token_bytes=1e4) == [2, 3]


def test_blocks_are_not_pulled_when_recomputing_is_faster() -> None:
    match = PrefixMatch(256, KEYS, 16, 1e6, {3: (256, (0, 256, 0, 0))})
    [found] = predict([engine(2)], Request("m", TOKENS, BLOCKS), match)
    assert (found.pulled, found.local) == (0, 0) and found.ttft_s == pytest.approx(0.4096)
    [cheap] = predict([engine(2)], Request("m", TOKENS, BLOCKS), match._replace(token_bytes=1e3))
    assert cheap.pulled == 4096 and cheap.ttft_s < 0.01


@pytest.mark.parametrize(
    ("memory_gain", "disk_gain", "blocks"),
    [(1.03, 1.03, 0), (1.1, 1.1, BLOCKS), (10, 0.95, BLOCKS // 2), (10, 2, BLOCKS)],
)
def test_router_predicts_what_the_agent_fetches(memory_gain: float, disk_gain: float, blocks: int) -> None:
    """Half of the prompt is in a peer's memory, and half on its disk. A gain is prefill time over fetch time."""
    half, here = BLOCKS // 2, engine(2)
    rates = {Source(3, Tier.DRAM): memory_gain * 1e8, Source(3, Tier.SSD): disk_gain * 1e8}
    here.reads = ReadRates(measured={source: SourceSpeed(rate, 0) for source, rate in rates.items()})
    match = PrefixMatch(BLOCKS, KEYS, 16, 1e4, {3: (BLOCKS, (0, half, half, 0))}, 3)
    assert predict([here], Request("m", TOKENS, BLOCKS), match)[0].pulled == 16 * blocks
    windowed = predict([here], Request("m", TOKENS, BLOCKS), match._replace(windows=[(16, 1.0)]))
    assert windowed[0].pulled in (0, TOKENS), "a shorter prefix lacks its window"
    in_memory = plan(
        [(range(half), [Source(3, Tier.DRAM)])],
        lambda source: Estimate(0, rates[source]),
        block_bytes=160_000,
        deadline_s=60,
        prefill=Prefill(16e-4),
    )
    assert in_memory.stop == min(half, blocks)


def test_llm_d_policy_loads_unchanged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "epp.yaml"
    path.write_text(LLM_D)
    policy = RoutingPolicy.load(str(path))
    assert [weight for _, weight in policy.scorers] == [1, 2]
    assert "decode-filter" in caplog.text and "parameters of plugin prefix-cache-scorer" in caplog.text
    assert order(policy, [engine(2), engine(3)], {3: 4096})[0] == 3
    assert order(policy, [engine(2), engine(3, waiting=3)], {3: 1024})[0] == 2


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (("weight: 2", "wait: 2"), "wait"),
        (("queue-scorer\n- type", "queue-score\n- type"), "no such routing plugin"),
        (("pluginRef: prefix\n", "pluginRef: other\n"), "an undeclared plugin"),
        (("kind: EndpointPickerConfig", "kind: Pod"), "EndpointPickerConfig"),
        (("plugins:\n- type", "plugins: [\n- type"), "not a valid EndpointPickerConfig.* line 5"),
    ],
)
def test_invalid_policy_error_names_the_cause(tmp_path: Path, change: tuple[str, str], says: str) -> None:
    path = tmp_path / "epp.yaml"
    path.write_text(LLM_D.replace(*change, 1))
    with pytest.raises(ConfigError, match=says):
        RoutingPolicy.load(str(path))


@pytest.mark.parametrize(
    "name",
    [
        "predicted-ttft",
        "prefix-cache",
        "queue-depth",
        "running-requests",
        "kv-utilisation",
        "no-hit-lru",
        "session-affinity",
        "lora-affinity",
    ],
)
@pytest.mark.parametrize("picker", PICKERS)
def test_every_scorer_gives_0_to_1_and_every_picker_orders_all(tmp_path: Path, name: str, picker: str) -> None:
    path = tmp_path / "epp.yaml"
    path.write_text(
        f"apiVersion: llm-d.ai/v1\nkind: EndpointPickerConfig\nplugins: [{{type: {name}}}, {{type: {picker}}}]\n"
    )
    policy = RoutingPolicy.load(str(path))
    engines = [engine(node, waiting=node * 100) for node in range(2, 7)]
    [(scorer, _)] = policy.scorers
    candidates = [Candidate(each, 16, (0, 1, 0, 0), 0, 0.0, 0.0, 0.1 * each.node, 1e-4) for each in engines]
    request = Request("m", TOKENS, BLOCKS, "s", 1.0)
    policy.picked(request, candidates[0])
    assert all(0 <= score <= 1 for score in scorer.score(request, candidates))
    assert sorted(order(policy, engines, {3: 64})) == [2, 3, 4, 5, 6]


def test_a_session_stays_and_new_prefixes_spread() -> None:
    from p2pkv.scheduler.plugins import NoHitLru, SessionAffinity

    candidates = [Candidate(engine(node), 0, (0, 0, 0, 0), 0, 0.0, 0.0, 1.0, 1e-4) for node in (2, 3, 4)]
    session, spread = SessionAffinity(), NoHitLru()
    session.picked(Request("m", 1, session="a"), candidates[1])
    assert session.score(Request("m", 1, session="a"), candidates) == [0, 1, 0]
    assert session.score(Request("m", 1), candidates) == [0, 0, 0]
    went = []
    for now in range(6):
        request = Request("m", 1, now=float(now))
        scores = spread.score(request, candidates)
        best = candidates[scores.index(max(scores))]
        spread.picked(request, best)
        went.append(best.endpoint.node)
    assert went == [2, 3, 4, 2, 3, 4]


def test_prefill_rate_is_learned_and_sent_requests_form_a_queue() -> None:
    pace = PrefillEstimator()
    assert pace.expected_s(2e-3, 0.0) == 2e-3
    first = pace.begin(0.0, 1.0)
    second = pace.begin(0.1, 1.0)
    assert pace.queue_s(0.5) == pytest.approx(1.5)
    assert pace.queue_s(9.0) == pytest.approx(9.0), "the first is 8 s late, and the second waits"
    pace.end(first, 2.0, 1000)
    assert pace.token_s == 0, "overlapping prefills give no sample"
    assert pace.queue_s(2.0) == pytest.approx(1.0), "the second begins now"
    pace.end(second, 2.1, 1000)
    assert pace.token_s == 0, "it has waited for the first"
    pace.end(pace.begin(3.0, 1.0), 5.0, 1000)
    assert pace.token_s == pytest.approx(2e-3) and pace.queue_s(6.0) == 0 and pace.sent == 0


def test_non_streamed_requests_give_no_samples_and_leave_the_queue() -> None:
    pace = PrefillEstimator()
    first = pace.begin(0.0, 1.0, streams=False)
    pace.begin(0.0, 1.0, streams=False)
    assert (pace.queue_s(0.5), pace.sent) == (1.5, 2)
    assert (pace.queue_s(1.5), pace.sent) == (0.5, 1)
    assert (pace.queue_s(2.5), pace.sent) == (0.0, 0)
    pace.end(first, 9.0, 1_000)
    assert pace.token_s == 0


def test_shortlist_has_the_holder_and_the_idle_engines() -> None:
    engines = [engine(node, waiting=9) for node in range(2, 102)]
    engines[70].load = EngineLoad()
    match = PrefixMatch(256, KEYS, 16, 1e5, {55: (256, (0, 256, 0, 0))})
    found = ordered(RoutingPolicy(), engines, Request("m", TOKENS, BLOCKS), match)
    assert len(found) == SHORTLIST_SIZE and {55, engines[70].node} <= {each.endpoint.node for each in found}
    assert found[0].endpoint is engines[70], "the holder has nine requests to go first"


def test_new_prompts_spread_over_many_idle_engines() -> None:
    engines = [engine(node) for node in range(2, 102)]
    request = Request("m", TOKENS)
    went = {ordered(RoutingPolicy(), engines, request, NO_MATCH)[0].endpoint.node for _ in range(1_000)}
    assert len(went) > 90


def test_session_affinity_holds_in_a_large_fleet(tmp_path: Path) -> None:
    path = tmp_path / "epp.yaml"
    path.write_text("{apiVersion: llm-d.ai/v1, kind: EndpointPickerConfig, plugins: [{type: session-affinity}]}")
    policy, request = RoutingPolicy.load(str(path)), Request("m", TOKENS, session="s")
    engines = [engine(node) for node in range(2, 102)]
    policy.picked(request, predict(engines[40:41], request, NO_MATCH)[0])
    assert {ordered(policy, engines, request, NO_MATCH)[0].endpoint for _ in range(20)} == {engines[40]}


def test_common_prefix_does_not_draw_all_requests_to_one_engine() -> None:
    """Engines batch hundreds of running requests before any request has to wait."""
    assert order(RoutingPolicy(), [engine(2), engine(3, running=4)], {3: 4096}, token_bytes=1e4)[0] == 3
    assert order(RoutingPolicy(), [engine(2), engine(3, running=40)], {3: 4096}, token_bytes=1e4)[0] == 2
    assert order(RoutingPolicy(), [engine(2, running=2), engine(3), engine(4, running=1)], {}) == [3, 4, 2]


def test_long_queue_does_not_keep_a_common_prefix_from_an_idle_engine() -> None:
    holder, idle = engine(2), engine(3)
    for _ in range(30):
        holder.pace.begin(0.0, 0.02)
    candidates = [
        Candidate(holder, 800, (0, 50, 0, 0), 0, 0.0, 30 * 0.02, 0.02, 1e-4),
        Candidate(idle, 0, (0, 0, 0, 0), 0, 0.0, 0.0, 0.1, 1e-4),
    ]
    assert RoutingPolicy().order(Request("m", 1_000), candidates)[0].endpoint is idle


def test_pull_cost_uses_the_measured_rate_of_the_holder() -> None:
    engines = [engine(2), engine(3, waiting=9), engine(4)]
    engines[0].reads = ReadRates(SourceSpeed(4e10), measured={(3, Tier.DRAM): SourceSpeed(2e9)})
    engines[2].reads = ReadRates(SourceSpeed(1e9), measured={(3, Tier.DRAM): SourceSpeed(2e10)})
    assert order(RoutingPolicy(), engines, {3: 4096}, token_bytes=1e5) == [4, 2, 3]


def test_disks_shared_storage_and_busy_holders_have_their_own_cost() -> None:
    size, request = TOKENS * 1e4, Request("m", TOKENS, BLOCKS)
    here = engine(2)
    here.reads = ReadRates(SourceSpeed(100 * size, 0), disk=SourceSpeed(10 * size, 0), shared=SourceSpeed(5 * size, 0))

    def read_s(node: int, by_tier: tuple[int, int, int, int], gives: float = 0) -> object:
        match = PrefixMatch(BLOCKS, KEYS, 16, 1e4, {node: (sum(by_tier), by_tier)}, node, int(gives))
        return pytest.approx(predict([here], request, match)[0].read_s)

    assert [read_s(2, (0, BLOCKS, 0, 0)), read_s(2, (0, 0, BLOCKS, 0))] == [0, 0.1]
    assert [read_s(3, (0, BLOCKS, 0, 0)), read_s(3, (0, 0, BLOCKS, 0)), read_s(3, (0, 0, 0, 0))] == [0.01, 0.1, 0.2]
    assert read_s(3, (0, BLOCKS, 0, 0), gives=2 * size) == 0.03


def test_engines_of_a_drained_node_get_requests_only_if_there_is_no_other() -> None:
    engines = [engine(2), engine(3)]
    engines[1].draining = True
    assert order(RoutingPolicy(), engines, {3: 4096}) == [2]
    engines[0].draining = True
    assert sorted(order(RoutingPolicy(), engines, {3: 4096})) == [2, 3]


def test_prefill_rate_is_learned_from_metrics_and_slow_samples_expire() -> None:
    pace = PrefillEstimator()
    pace.on_metrics(Prefills(2, 4.0, 2_000), 0.0)
    pace.on_metrics(Prefills(12, 9.0, 2_100), 1.0)  # nearly all was cached
    pace.on_metrics(Prefills(), 2.0)  # it was restarted
    assert pace.token_s == 2e-3 and pace.expected_s(1e-4, 3.0) == 1e-4, "it may have had a long prompt"
    for n in range(1, SAMPLES_MIN):
        pace.on_metrics(Prefills(n, 2.0 * n, 1_000 * n), 2.0)
    assert [pace.expected_s(usual_s, 3.0) for usual_s in (1e-4, 1.5e-3, 1e-2)] == [2e-3, 1.5e-3, 2e-3]
    assert pace.expected_s(1e-4, SLOW_SAMPLE_TTL_S + 3) == 1e-4


def test_a_computed_prompt_whose_prefix_was_evicted_is_not_in_flight() -> None:
    in_flight, first = InFlightPrompts(), engine(3)
    prompt = in_flight.add(first, KEYS[:250], 200)
    assert in_flight.longest(KEYS, 0, 1.0) == (first, 250)
    prompt.until = 2.0
    assert [in_flight.longest(KEYS, known, 1.0) for known in (0, 200)] == [None, (first, 250)]


def test_a_prompt_that_is_being_computed_counts_at_its_engine() -> None:
    in_flight, first = InFlightPrompts(), engine(3)
    prompt = in_flight.add(first, KEYS[:250], 0)
    assert in_flight.longest(KEYS, 0, 1.0) == in_flight.longest(KEYS, 240, 1.0) == (first, 250)
    assert in_flight.longest([*KEYS[:100], *range(1_000, 1_200)], 0, 1.0) == (first, 96)
    assert in_flight.longest(KEYS, 250, 1.0) is None
    match = PrefixMatch(0, KEYS, 16, 1e4, {}, in_flight=(first, 250))
    engines = [first, *map(engine, range(4, 100))]
    assert ordered(RoutingPolicy(), engines, Request("m", TOKENS, BLOCKS), match)[0].endpoint is first
    prompt.until = 2.0
    assert in_flight.longest(KEYS, 0, 2.0) is None
    for key in range(1_000, 1_100 + 2 * KEYS_MAX, 8):
        in_flight.add(first, range(key, key + 8), 0)
    assert in_flight.longest(KEYS, 0, 1.0) is None, "old ones are forgotten"


def test_lookup_uses_the_cache_names_that_the_connector_reports() -> None:
    engines = [engine(2), engine(3)]
    engines[1].load = EngineLoad(cache="shared-name", tenant="team")
    asked = cache_of(engines, RequestBody("/v1/completions", "", b'{"model": "m"}'))
    assert (asked.model, asked.tenant_id) == ("shared-name", "team")


def test_many_engines_that_have_just_died_do_not_hide_the_busy_ones() -> None:
    dead = [engine(node) for node in range(3, 50)]
    for each in dead:
        each.failed(0.0)
    assert order(RoutingPolicy(), [*dead, engine(2, waiting=5)], {})[0] == 2


def test_a_burst_is_spread_while_first_tokens_are_late() -> None:
    engines = [engine(2), engine(3)]
    for number in range(200):
        request = Request("m", 16, now=number * 1e-3)
        best = ordered(RoutingPolicy(), engines, request, NO_MATCH)[0]
        best.endpoint.pace.begin(request.now, best.prefill_s)
    assert min(each.pace.sent for each in engines) >= 90


@pytest.mark.parametrize("running", [0, 2])
def test_stalled_engine_gets_only_trial_requests_until_it_recovers(running: int) -> None:
    hung, busy, still = engine(2), engine(3, waiting=50), EngineLoad(running=running, generated=7)

    def first(now: float, load: EngineLoad = still) -> Endpoint:
        hung.take(load, now)
        return ordered(RoutingPolicy(), [hung, busy], Request("m", TOKENS, now=now), NO_MATCH)[0].endpoint

    hung.active = 0 if running else 1  # it may hang before its metrics show the request
    assert first(0.0) is first(STALL_S - 1) is hung
    assert first(STALL_S) is busy
    hung.active = 0
    hung.failed(STALL_S)
    assert first(STALL_S + TRIAL_S - 1) is busy
    assert first(STALL_S + TRIAL_S) is hung
    hung.begin(STALL_S + TRIAL_S)
    assert first(STALL_S + TRIAL_S + 1) is busy
    assert first(STALL_S + TRIAL_S + 2, still._replace(generated=8)) is hung


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (EngineLoad(generated=7), EngineLoad(generated=7)),
        (EngineLoad(running=2), EngineLoad(running=2)),
        (EngineLoad(running=1, kv_usage=0.1, generated=7), EngineLoad(running=1, kv_usage=0.2, generated=7)),
    ],
    ids=["idle", "without a counter", "in a long prefill"],
)
def test_an_engine_that_generates_nothing_need_not_be_stalled(before: EngineLoad, after: EngineLoad) -> None:
    quiet = engine(2)
    quiet.take(before, 0.0)
    quiet.take(after, STALL_S)
    assert not quiet.stalled


def test_a_prefill_goes_to_the_engine_whose_requests_have_ended_since_the_scrape():
    drained, decoding = engine(2, running=3), engine(3, running=1)
    drained.active = 3
    for _ in range(3):
        drained.end()
    assert order(RoutingPolicy(), [drained, decoding], {}) == [2, 3]
    drained.take(EngineLoad(running=3), 0.0)  # of other clients
    assert order(RoutingPolicy(), [drained, decoding], {}) == [3, 2]
