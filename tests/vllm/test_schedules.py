"""Fixed seeds of the random tester, the faults that it has found, and proof that it can find them."""

import warnings
from collections import Counter

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    vllm = pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from msgspec.structs import replace
    from packaging.version import Version

    from p2pkv.connectors.pages.worker import PageWorker
    from p2pkv.connectors.vllm.common import workers
    from p2pkv.connectors.vllm.common.doubt import Doubt
    from p2pkv.connectors.vllm.common.weights_watch import WeightsWatch
    from p2pkv.connectors.vllm.paged.lead import Lead
    from p2pkv.connectors.vllm.paged.scheduler import SchedulerSide
    from p2pkv.connectors.vllm.tier import internals as tier_internals
    from tests.vllm.paged_engine import PREEMPTS_FIRST
    from tests.vllm.schedules import scenario as scenario_module
    from tests.vllm.schedules.cell import Cell, Hang
    from tests.vllm.schedules.generate import generate
    from tests.vllm.schedules.late_saves import WrongLead
    from tests.vllm.schedules.oracle import WrongKV
    from tests.vllm.schedules.replica import Replica
    from tests.vllm.schedules.run import RECOVERS_IN_FLIGHT, run
    from tests.vllm.schedules.search import SeedFailed, check_seed
    from tests.vllm.schedules.shrink import shrink

from tests.vllm.schedules.scenario import (
    Abort,
    Ask,
    Audit,
    Finish,
    OtherLoad,
    Pause,
    Read,
    Reset,
    RestartAgent,
    Resume,
    Scenario,
    Settings,
    Shortage,
    Step,
    Update,
)

pytestmark = pytest.mark.filterwarnings("ignore")
PEER_READS = "reads of a peer's KV"
SEEDS = range(32)
CONNECTORS = ("paged", "offloading")

PREEMPTED_WHILE_SCHEDULED = Scenario(
    Settings(pages=15, priorities=True, chunk_tokens=48),
    [Ask(0, 6, 8, outputs=8), Ask(0, 8, 195, priority=2), Step(0), Ask(0, 10, 80), Finish(0), Read(1, 8)],
)
STALE_ENCODER_CACHE = Scenario(
    Settings(encoder_tokens=160),
    [
        *(Ask(0, 0, 195), Finish(0)),
        *(each for replica in (0, 1) for each in (Update(replica, 1), Reset(replica, connector=True))),
        *(Read(0, 0, blocks=4), Read(1, 0, blocks=4)),
    ],
)
FAILED_SYNCHRONOUS_LOAD = Scenario(
    Settings(other="first"),
    [Ask(0, 0, 195, other=OtherLoad(3, valid=1, synchronous=True)), Step(0), Abort(0), Finish(0), Read(1, 0)],
)
ABORTED_DURING_FAILED_LOAD = Scenario(
    Settings(other="first", asynchronous=True),
    [
        *(Ask(0, 0, 100, other=OtherLoad(3, valid=1, synchronous=True)), Step(0), Abort(0), Finish(0)),
        *(Ask(0, 0, 195), Finish(0), Read(1, 0)),
    ],
)
OLD_WEIGHTS_IN_OTHER_CONNECTOR = Scenario(
    Settings(other="first"),
    [Update(0, 1), Read(0, 2, blocks=12), Ask(0, 0, 195, other=OtherLoad(2, valid=2)), Finish(0), Audit()],
)
ZEROED_BEFORE_STORE = Scenario(
    Settings(kinds=("state", "full"), pages=19),
    [Ask(0, 0, 195), Step(0), Abort(0), Ask(0, 2, 195), Finish(0), Read(1, 0, blocks=12)],
)
STATE_OF_A_REALLOCATED_PAGE = Scenario(
    Settings(
        kinds=("state",), pages=8, chunk_tokens=40, reserve_prompt=False, asynchronous=True, lagging=True, drafts=3,
        encoder_tokens=40, other="first", pool_chunks=24, transfer_steps=2,
    ),
    [
        *(Read(1, 4, blocks=6, turn=True), Audit(), Ask(1, 4, 48), Ask(1, 0, 49, outputs=19)),
        *(Ask(1, 0, 161, turn=True, other=OtherLoad(5, valid=1)), Step(1, 3), Step(1, 3), Ask(1, 0, 195, outputs=40)),
        *(Read(1, 0, blocks=5, turn=True), Ask(0, 0, 195, turn=True, other=OtherLoad(1, valid=1, by_block=False))),
        *(Step(0, 2), Ask(0, 0, 195, outputs=18, other=OtherLoad(1, valid=1)), Read(0, 4, blocks=3)),
        Read(0, 0, blocks=3, turn=True),
    ],
)  # fmt: skip


def ignore(*arguments, **named):
    return None


@pytest.fixture(scope="module")
def cell():
    with Cell() as started:
        yield started


def with_connector(scenario, connector):
    return replace(scenario, settings=replace(scenario.settings, connector=connector))


@pytest.mark.timeout(900)  # a hang and its shrinking take two minutes
def test_first_seeds_pass_with_both_connectors(cell):
    peer_reads = Counter()
    for seed in SEEDS[:13]:  # the last two have recurrent state
        counts = check_seed(cell, seed)
        peer_reads[generate(seed).settings.connector] += counts[PEER_READS]
    assert all(peer_reads[connector] for connector in CONNECTORS)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_fixed_seeds_pass_and_exercise_both_connectors(cell):
    counts = {connector: Counter() for connector in CONNECTORS}
    for seed in SEEDS:
        counts[generate(seed).settings.connector] += check_seed(cell, seed)
    for connector, own in counts.items():
        assert own[PEER_READS] > 5000, connector
        for event in ("preemptions", "drafts", "encoder runs", "steps behind another in flight", "excused reads"):
            assert own[event], f"no {event} with the {connector} connector"
    for event in ("starts", "ends", "expired pages", "renewed pages", "deferrals of prefills", "resets"):
        assert counts["paged"][f"late saves: {event}"], f"no {event} with late saves"


def test_late_saves_survive_a_preemption_an_abort_and_an_agent_restart(cell):
    held = [Ask(0, 12, 195), Ask(0, 14, 195), Step(0), Abort(0), RestartAgent(0), Finish(0), Read(1, 14)]
    operations = [Shortage(0), *PREEMPTED_WHILE_SCHEDULED.operations, *held]
    counts = run(cell, replace(PREEMPTED_WHILE_SCHEDULED, operations=operations))
    for event in ("preemptions", "deferrals of prefills", "aborts", "agent restarts"):
        assert counts[f"late saves: {event}"], event


def test_shard_that_does_not_get_the_whole_lead_is_found(cell, monkeypatch):
    second_host_follows = [Shortage(0), Read(0, 0, blocks=4), Shortage(0, host=1), Read(0, 2, blocks=4)]
    scenario = Scenario(Settings(nodes=(0,), hosts=2, pages=15), second_host_follows)
    assert run(cell, scenario)["late saves: updates of another shard"]
    monkeypatch.setattr(Lead, "report_again", ignore)
    with pytest.raises(WrongLead, match="shard 1"):
        run(cell, scenario)


@pytest.mark.parametrize("hook", ["on_popped", "on_removed", "on_prepended"])
def test_lead_that_misses_a_change_of_the_free_queue_is_found(cell, monkeypatch, hook):
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.scheduler.check_free_queue", ignore)
    monkeypatch.setattr(Lead, hook, ignore)
    hit_oldest_pages = [Ask(0, 1, 40), Finish(0), Ask(0, 0, 195), Finish(0)]
    with pytest.raises(WrongLead):
        run(cell, Scenario(Settings(nodes=(0,), pages=15), [Shortage(0), Read(0, 0, blocks=4), *hit_oldest_pages]))


@pytest.mark.parametrize(
    ("scenario", "connector", "guard"),
    [
        *((PREEMPTED_WHILE_SCHEDULED, each, (Doubt, "_evict_unwritten", ignore)) for each in CONNECTORS),
        (STALE_ENCODER_CACHE, "offloading", (WeightsWatch, "on_encoded", ignore)),
        (FAILED_SYNCHRONOUS_LOAD, "offloading", (Doubt, "_distrust", ignore)),
        (FAILED_SYNCHRONOUS_LOAD, "offloading", (tier_internals, "install_doubt", ignore)),
        *((OLD_WEIGHTS_IN_OTHER_CONNECTOR, each, (workers, "external_sources", lambda _: [])) for each in CONNECTORS),
        pytest.param(
            ABORTED_DURING_FAILED_LOAD,
            "paged",
            (Doubt, "_distrust", ignore),
            marks=pytest.mark.skipif(not RECOVERS_IN_FLIGHT, reason="vLLM hangs after such a load before 0.36"),
        ),
        pytest.param(
            ZEROED_BEFORE_STORE,
            "offloading",
            (tier_internals, "store_before_steps", ignore),
            marks=pytest.mark.skipif(PREEMPTS_FIRST, reason="vLLM 0.36 starts the stores before it zeroes pages"),
        ),
    ],
    ids=lambda value: value[1] if isinstance(value, tuple) else value if isinstance(value, str) else "",
)
def test_engines_own_fault_spreads_only_without_its_guard(cell, monkeypatch, scenario, connector, guard):
    run(cell, with_connector(scenario, connector))
    monkeypatch.setattr(*guard)
    with pytest.raises(WrongKV):
        run(cell, with_connector(scenario, connector))


@pytest.mark.parametrize(
    "scenario",
    [PREEMPTED_WHILE_SCHEDULED, STALE_ENCODER_CACHE, OLD_WEIGHTS_IN_OTHER_CONNECTOR],
    ids=["preemption", "encoder", "other connector"],
)
def test_engines_own_fault_is_excused(cell, scenario):
    assert run(cell, with_connector(scenario, "none"))["excused reads"]


@pytest.mark.parametrize(
    ("seeds", "guard"),
    [((28, 32, 72, 87, 1), (Doubt, "_evict_unwritten")), ((87, 107, 181, 238), (WeightsWatch, "on_encoded"))],
    ids=["preemption", "encoder"],
)
def test_seeds_find_a_removed_guard(cell, monkeypatch, seeds, guard):
    """Choose new seeds after a change to the generator: remove the guard, and run the tester."""
    monkeypatch.setattr(*guard, ignore)
    with pytest.raises(SeedFailed, match=r"(?s)seed (\d+) failed: WrongKV.*--seed \1\n.*Scenario\("):
        for seed in seeds:
            check_seed(cell, seed, shrink_s=0)


def test_full_reset_ends_the_own_fault_of_an_engine_that_no_longer_shares(cell):
    wrong = [Update(0, 1), Read(0, 2, blocks=12), Ask(0, 0, 195, other=OtherLoad(2, valid=2)), Finish(0)]
    assert run(cell, Scenario(Settings(other="first"), [*wrong, Pause(0), Resume(0), Read(0, 0)]))["excused reads"]


def test_second_load_is_not_blocked_by_the_reservation_of_a_failed_one(cell):
    settings = Settings(
        "offloading", kinds=("full", "window"), pages=36, priorities=True, step_tokens=40, chunk_tokens=64,
        asynchronous=True, drafts=3, other="first", transfer_steps=2,
    )  # fmt: skip
    operations = [Ask(0, 4, 195, outputs=26), Finish(0), Reset(0), Ask(0, 4, 195, other=OtherLoad(3, valid=1))]
    assert run(cell, Scenario(settings, operations))["requests"] == 2  # which includes that the engine became idle


@pytest.mark.parametrize("connector", CONNECTORS)
def test_request_whose_load_failed_does_not_block_one_that_holds_its_pages(cell, connector):
    settings = Settings(connector, kinds=("full", "fine"), pages=69, chunk_tokens=16, other="first", transfer_steps=4)
    operations = [Ask(0, 1, 195, other=OtherLoad(3, valid=2)), Ask(0, 3, 167, other=OtherLoad(2, valid=2))]
    assert run(cell, Scenario(settings, operations))["requests"] == 2


def test_urgent_load_does_not_take_pages_that_earlier_loads_need(cell):
    settings = Settings(pages=18, priorities=True, reserve_prompt=False, transfer_steps=50)
    stored = [Ask(0, 5, 195), Finish(0), Ask(0, 2, 32), Ask(0, 0, 33), Finish(0)]
    loads = [Ask(1, 2, 32, priority=2), Ask(1, 5, 195, priority=1), Step(1, 3), Ask(1, 0, 73)]
    assert run(cell, Scenario(settings, stored + loads))[PEER_READS]


def test_no_chunk_is_loaded_while_a_copy_from_before_a_reset_may_overwrite_it(cell, monkeypatch):
    plan = Replica._plan

    def load_before_the_step(replica, planned):
        replica.transfers.finish()
        return plan(replica, planned)

    monkeypatch.setattr(Replica, "_plan", load_before_the_step)
    before = [Read(0, 2), Ask(1, 0, 195), Step(1, 2), Ask(1, 2, 16), Reset(1, running=True, connector=True)]
    settings = Settings("offloading", step_tokens=80, encoder_tokens=40)
    assert run(cell, Scenario(settings, [*before, Finish(1), Read(1, 2)]))[PEER_READS]


def test_state_is_not_stored_from_a_page_that_was_reallocated(cell):
    assert run(cell, with_connector(STATE_OF_A_REALLOCATED_PAGE, "offloading"))[PEER_READS]


def test_chunk_is_not_stored_without_its_pages_before_the_window(cell, monkeypatch):
    def serve(replica, text, tokens):
        return [Ask(replica, text, tokens), Finish(replica)]

    only_on_the_gpu = [*serve(0, 0, 129), *serve(0, 2, 129), *serve(0, 4, 129), *serve(0, 6, 129), RestartAgent(0)]
    scenario = Scenario(
        Settings("offloading", kinds=("uneven",), retention=0, chunk_blocks=2, pool_chunks=4),
        [*only_on_the_gpu, *serve(0, 8, 33), *serve(0, 0, 129), *serve(1, 0, 65), *serve(1, 0, 97)],
    )
    run(cell, scenario)
    monkeypatch.setattr(tier_internals, "skip_incomplete_chunks", lambda scheduler: None)
    with pytest.raises(WrongKV, match="replica 1"):
        run(cell, scenario)


def test_chunk_is_not_stored_after_one_of_its_pages_was_reallocated(cell):
    settings = Settings("offloading", kinds=("window",), pages=15, chunk_tokens=24, chunk_blocks=2)
    crowd = [Ask(1, 4, 144, outputs=8), Step(1), Ask(1, 1, 195), Step(1, 3), Ask(1, 4, 177), Step(1), Ask(1, 1, 176)]
    assert run(cell, Scenario(settings, [*crowd, Step(1, 7), Ask(0, 1, 80)]))["requests"] == 5


def test_failed_load_before_images_is_synchronous_only_where_vllm_survives_it(cell, monkeypatch):
    ask = Ask(0, 3, 195, other=OtherLoad(2, valid=1, synchronous=True))
    scenario = Scenario(Settings("none", encoder_tokens=40, other="first"), [ask])
    assert run(cell, scenario)["requests"] == 1
    if Version(vllm.__version__).release < (0, 35):  # 0.35 frees images earlier, and survives this scenario
        monkeypatch.setattr("tests.vllm.schedules.run.RECOVERS_IN_FLIGHT", True)
        monkeypatch.setattr(cell, "patience_s", 0.1)
        with pytest.raises(Hang):
            run(cell, scenario)


def test_request_that_a_reset_has_preempted_loads_again(cell):
    operations = [Ask(0, 0, 81, outputs=26), Step(0, 9), Reset(0, running=True)]
    assert run(cell, Scenario(Settings("offloading"), operations))["preemptions"]


def test_two_resets_in_a_row_succeed(cell):
    operations = [Ask(0, 2, 17), Step(0), Reset(0, connector=True), Reset(0, connector=True)]
    assert run(cell, Scenario(Settings("offloading"), operations))["requests"] == 1


def test_reset_stores_no_page_that_has_left_the_window(cell, monkeypatch):
    settings = Settings(connector="offloading", kinds=("full", "fine"), pages=76, step_tokens=80, encoder_tokens=40)
    operations = [
        *(Ask(0, 4, 97), Step(0), Ask(0, 5, 97, outputs=14), Step(0, 3), Ask(0, 1, 25, outputs=26), Step(0, 2)),
        *(Ask(0, 1, 174), Step(0, 2), Reset(0, connector=True), Finish(0), Audit()),
    ]
    run(cell, Scenario(settings, operations))
    if Version(vllm.__version__).release < (0, 33):
        monkeypatch.setattr(tier_internals, "forget_freed_pages_on_reset", ignore)
        with pytest.raises((KeyError, WrongKV)):  # vLLM crashes if one store names a page twice
            run(cell, Scenario(settings, operations))


def test_load_that_writes_nothing_is_not_excused(cell, monkeypatch):
    monkeypatch.setattr(PageWorker, "load", lambda *arguments: True)
    with pytest.raises(WrongKV):
        run(cell, Scenario(Settings(), [Read(0, 0, blocks=12), Read(1, 0, blocks=12)]))


@pytest.mark.parametrize("reset", [[], [Reset(1)]], ids=["with old KV of its own", "after a reset"])
def test_peers_kv_of_earlier_weights_is_not_excused(cell, monkeypatch, reset):
    monkeypatch.setattr(SchedulerSide, "sync_weights", lambda self: True)
    with pytest.raises(WrongKV):
        run(cell, Scenario(Settings(), [Read(0, 0, 12), Read(1, 2, 12), *reset, Update(1, 1), Read(1, 0, 12)]))


def test_old_kv_that_an_engine_has_saved_for_itself_is_excused(cell):
    operations = [Read(0, 3), Ask(1, 3, 195), Step(1), Update(1, 1), Read(1, 3), Audit()]
    assert run(cell, Scenario(Settings(kinds=("full", "window"), pages=32), operations))["excused reads"]


def test_engine_that_never_becomes_idle_fails(cell, monkeypatch):
    monkeypatch.setattr(SchedulerSide, "has_pending_work", True)
    monkeypatch.setattr(cell, "patience_s", 0.1)
    with pytest.raises(Hang, match="replica 0 computes or is idle"):
        run(cell, Scenario(Settings(), []))


def test_shrinking_keeps_only_what_the_failure_needs():
    def fails(scenario):
        updates = [each for each in scenario.operations if isinstance(each, Update) and each.weights == 7]
        return bool(updates) and scenario.settings.drafts == 9

    noise = generate(0)
    operations = [*noise.operations, Update(0, 7, "reload_weights"), *noise.operations]
    shrunk = shrink(Scenario(replace(noise.settings, drafts=9), operations), fails, has_time=lambda: True)
    assert shrunk == Scenario(Settings(drafts=9), [Update(0, 7)])


def test_printed_scenario_is_python():
    assert all(eval(str(generate(seed)), vars(scenario_module).copy()) == generate(seed) for seed in SEEDS)
