"""The choice between a prefiller and the decoder, and between a free engine and a busy one."""

import pytest

from p2pkv.scheduler.engines.endpoint import RAMP_REQUESTS, WAITING_MAX, Endpoint, ServedModel
from p2pkv.scheduler.engines.load import EngineLoad, Prefills
from p2pkv.scheduler.engines.read_rates import ReadRates, SourceSpeed
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.policy.profiles import Threshold
from p2pkv.scheduler.routing.disaggregation import Reason, Transfer
from p2pkv.scheduler.routing.placement import Engines, by_role, place, place_with_capacity
from p2pkv.scheduler.routing.predict import PrefixMatch

BLOCKS = 100
REQUEST = Request("m", BLOCKS * 512, BLOCKS)
COLD = PrefixMatch(0, range(BLOCKS), 512, 128 << 10, {})


def engine(node, *, backlog_s=0.0, running=0, mode=""):
    """Return an engine that prefills the whole prompt in 5 s, and pulls it in 0.5 s."""
    made = Endpoint(f"http://engine-{node}", node)
    made.models, made.reads = {"m": ServedModel("/weights")}, ReadRates(SourceSpeed(13e9))
    made.take(EngineLoad(running=running, mode=mode), 0.0)
    if backlog_s:
        made.begin(0.0)
        made.pace.begin(0.0, backlog_s)
    return made


def cached_at(node, blocks=BLOCKS - 1):
    return COLD._replace(reach=blocks, nodes={node: (blocks, (0, blocks, 0, 0))}, holder=node)


def placed(decoder, prefiller, match=COLD, threshold=None):
    policy = RoutingPolicy()
    policy.threshold = threshold
    return place(policy, Engines([decoder], [prefiller], [Transfer.NIXL, Transfer.CELL]), REQUEST, match)


@pytest.mark.parametrize(
    ("running", "backlog_s", "match", "hands_off"),
    [
        (0, 0, COLD, True),
        (0, 20, COLD, False),
        (50, 20, COLD, True),
        (50, 0, cached_at(1), False),
        (50, 0, cached_at(2), False),
        (50, 0, cached_at(9), False),
    ],
)
def test_prefiller_is_used_if_that_delays_all_requests_less(running, backlog_s, match, hands_off):
    placement = placed(engine(1, running=running), engine(2, backlog_s=backlog_s), match)
    assert (placement.handoff is not None, placement.reason) == (hands_off, Reason.COST)


@pytest.mark.parametrize("prefill_s", [1.0, 100.0])
def test_handoffs_do_not_make_a_decoder_look_faster_than_its_prefiller(prefill_s):
    decoder, prefiller = engine(1), engine(2)
    prefiller.listed_as_prefiller = True
    for count in range(1, 20):
        for each, seconds in (prefiller, prefill_s), (decoder, 0.02):  # vLLM counts the tokens on both
            each.take(EngineLoad(prefills=Prefills(count, count * seconds, count * REQUEST.tokens), mode="nixl"), 0.0)
        placement = placed(decoder, prefiller)
        assert placement.handoff is not None
        assert placement.order[0].prefill_s == pytest.approx(prefill_s)


@pytest.mark.parametrize(("threshold", "hands_off"), [((512,), True), ((513,), False), ((0, 60_000), False)])
def test_threshold_counts_what_the_decoders_node_lacks(threshold, hands_off):
    assert (placed(engine(1), engine(2), cached_at(1), Threshold(*threshold)).handoff is not None) == hands_off


@pytest.mark.parametrize(
    ("modes", "transfer"), [(("nixl", "nixl"), "nixl"), (("nixl", ""), "cell"), (("", "nixl"), "cell")]
)
def test_handshake_needs_the_connector_on_both_sides(modes, transfer):
    assert placed(engine(1, mode=modes[0]), engine(2, mode=modes[1])).handoff.transfer == transfer


@pytest.mark.parametrize("fault", ["path", "cache", "failing", "agent"])
def test_unsuitable_prefiller_is_not_used(fault):
    decoder, prefiller = engine(1), engine(2)
    if fault == "path":
        prefiller.models = {"m": ServedModel("/next-weights")}
    elif fault == "cache":
        decoder.load, prefiller.load = EngineLoad(cache="old"), EngineLoad(cache="new")
    elif fault == "failing":
        prefiller.failed(0.0)
    else:
        prefiller.check_agents(lambda node: False, 0.0)
    assert placed(decoder, prefiller)[1:] == (None, Reason.UNAVAILABLE)


def with_capacity(engines, match, deferred_s):
    return place_with_capacity(RoutingPolicy(), engines, engines.with_capacity(0.0), REQUEST, match, deferred_s)


@pytest.mark.parametrize("role", ["decoder", "prefiller"])
def test_request_waits_for_the_engine_that_computes_its_prefix_but_not_forever(role):
    busy, free = engine(1, backlog_s=5), engine(2)
    engines = Engines([busy, free]) if role == "decoder" else Engines([free], [busy, engine(3)], [Transfer.CELL])
    match = COLD._replace(in_flight=(busy, BLOCKS - 1))
    assert with_capacity(engines, match, 0.0) is busy
    assert with_capacity(engines, match, 300.0) is busy, "a long wait is no reason to compute the prefix twice"
    assert with_capacity(engines, COLD, 0.0).order[0].endpoint is free
    busy.pace.begin(0.0, 60.0)
    assert with_capacity(engines, match, 0.0).order[0].endpoint is free


def test_request_stops_waiting_for_the_engine_that_has_its_prefix():
    engines = Engines([engine(1, backlog_s=1), engine(2)])
    assert with_capacity(engines, cached_at(1), 0.0) is engines.decoders[0]
    assert with_capacity(engines, cached_at(1), 60.0).order[0].pulled


def test_unobserved_backlog_is_an_overload_only_if_the_engine_confirms_it():
    assert [engine(1, backlog_s=seconds).overloaded(0.0) for seconds in (5, 50)] == [False, True]
    fast = engine(1)
    fast.pace.begin(0.0, 50.0, streams=False)
    assert not fast.overloaded(0.0)
    fast.take(EngineLoad(waiting=1), 0.0)
    assert fast.overloaded(0.0)


def test_request_waits_for_a_prefiller_rather_than_stall_a_decoder():
    engines = Engines([engine(1, running=3)], [engine(2, backlog_s=2)], [Transfer.CELL])
    assert with_capacity(engines, COLD, 0.0) is with_capacity(engines, COLD, 60.0) is engines.prefillers[0]
    assert with_capacity(engines, COLD, 300.0).handoff is None


def test_full_engine_gets_one_request_for_each_that_ends():
    full = engine(1)
    full.take(EngineLoad(waiting=50), 0.0)
    assert full.has_capacity(0.0), "other clients must not starve this router"
    for _ in range(100):
        full.begin(0.0)
    full.take(EngineLoad(waiting=WAITING_MAX, running=96), 0.0)
    assert not full.has_capacity(0.0)
    full.end()
    assert full.has_capacity(0.0)
    full.begin(0.0)
    assert not full.has_capacity(0.0)


def test_handoffs_on_their_way_count_toward_a_decoders_limits():
    full, idle = engine(1), engine(2)
    full.begin(0.0)
    full.expected = WAITING_MAX - 2
    full.take(EngineLoad(waiting=1, running=96), 0.0)
    assert full.has_capacity(0.0)
    full.expected += 1
    assert not full.has_capacity(0.0)
    idle.expected = RAMP_REQUESTS
    assert not idle.has_capacity(0.0)
    idle.on_scrape()
    assert idle.has_capacity(0.0), "behind a sidecar, an unstreamed request stays expected until it ends"


def test_stream_that_is_slow_to_start_does_not_close_its_engine():
    slow = engine(1, backlog_s=1)
    assert [slow.has_capacity(now) for now in (0.0, 0.9, 60.0)] == [False, True, True]


def test_unstreamed_requests_count_only_until_the_next_scrape():
    fast = engine(1)
    fast.begin(0.0)
    fast.pace.begin(0.0, 100.0, streams=False)
    assert not fast.has_capacity(0.0)
    fast.take(EngineLoad(running=1), 0.5)
    assert fast.has_capacity(0.5)


def test_load_ramps_up():
    idle, loads = engine(1), []
    for _ in range(3):
        while idle.has_capacity(0.0):
            idle.begin(0.0)
        loads.append(idle.active)
        idle.on_scrape()
    assert loads == [RAMP_REQUESTS, 40, 76]


def test_engine_on_probation_is_better_than_waiting():
    full, recovered = engine(1, backlog_s=50), engine(2)
    for now in -20.0, -10.0:
        recovered.health.failed("status 503", now, widespread=False)
    recovered.begin(0.0)
    assert recovered.paused(0.0)
    assert Engines([full, recovered]).eligible(RoutingPolicy(), REQUEST).with_capacity(0.0).decoders == [recovered]


def test_request_waits_for_a_prefiller_that_stands_in_for_the_decoders():
    dead, prefiller = engine(1), engine(2, backlog_s=50)
    dead.failed(0.0)
    prefiller.listed_as_prefiller = True
    assert not by_role([dead, prefiller], []).eligible(RoutingPolicy(), REQUEST).with_capacity(0.0).decoders


def test_request_does_not_wait_for_a_prefiller_that_it_will_not_use():
    engines = Engines([engine(1)], [engine(2, backlog_s=1)], [Transfer.CELL])
    assert with_capacity(engines, cached_at(2), 0.0).handoff is None


def test_handoff_waits_for_the_decoder_that_has_its_prefix():
    engines = Engines([engine(1, backlog_s=1), engine(2, running=9)], [engine(3)], [Transfer.CELL])
    match = cached_at(1, 80)._replace(nodes=cached_at(1, 80).nodes | cached_at(3, 80).nodes)
    assert with_capacity(engines, match, 0.0) is engines.decoders[0]
    assert with_capacity(engines, match, 60.0).handoff.decoder.endpoint is engines.decoders[1]


def with_gpu_memory(node, used_tokens, running):
    made = engine(node)
    made.take(EngineLoad(running=running, kv_capacity_tokens=100_000, kv_used_tokens=used_tokens), 0.0)
    return made


def test_large_fleet_finds_gpu_memory_at_an_engine_with_more_requests():
    full = [with_gpu_memory(node, 90_000, running=1) for node in range(2, 40)]
    roomy = with_gpu_memory(1, 10_000, running=5)
    assert place(RoutingPolicy(), Engines([*full, roomy]), REQUEST, COLD).order[0].endpoint is roomy


def test_held_request_fetches_its_prefix_rather_than_leave_gpu_memory_unused():
    home, free = with_gpu_memory(1, 60_000, running=20), with_gpu_memory(2, 0, running=0)
    placement = place_with_capacity(RoutingPolicy(), Engines([home, free]), Engines([free]), REQUEST, cached_at(1), 0.0)
    assert placement.order[0].endpoint is free
