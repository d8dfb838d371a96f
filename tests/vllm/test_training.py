"""Weight updates without a cache reset, in the random tester's engines, which check every value that they read."""

import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from p2pkv.connectors.link.notice import SharingNotice
    from p2pkv.connectors.vllm.paged import stale_pages
    from p2pkv.connectors.vllm.paged.stale_pages import StalePages
    from tests.vllm.schedules.cell import Cell
    from tests.vllm.schedules.oracle import WrongKV
    from tests.vllm.schedules.run import run
    from tests.vllm.schedules.search import SeedFailed, check_seed

from tests.vllm.schedules.scenario import (
    Ask,
    Audit,
    Finish,
    Pause,
    Read,
    Reset,
    ResetEncoder,
    Resume,
    Scenario,
    Settings,
    Step,
    Update,
)

pytestmark = pytest.mark.filterwarnings("ignore")
PEER_READS = "reads of a peer's KV"
MODELS = [("full",), ("window",), ("state", "full")]


@pytest.fixture(scope="module")
def cell():
    with Cell() as started:
        yield started


def serve(replica, tokens=195, salt=0):
    return [Ask(replica, 0, tokens, salt=salt), Finish(replica)]


def train(weights=1):
    """Update both replicas as prime-rl does."""
    for replica in (0, 1):
        yield from (Pause(replica, "keep", clear=False), Update(replica, weights), Resume(replica))


def remove_rule_for_descendants(monkeypatch):
    monkeypatch.setattr(StalePages, "_are_fresh", lambda self, blocks: True)


@pytest.mark.parametrize("kinds", MODELS, ids="+".join)
def test_first_request_with_a_new_salt_loads_from_a_peer(cell, kinds):
    operations = [*serve(0), *serve(1, salt=9), *train(), *serve(0, salt=1), *serve(1, salt=1)]
    counts = run(cell, Scenario(Settings(kinds=kinds), operations))
    assert counts[PEER_READS]
    assert not counts["excused reads"]


@pytest.mark.parametrize("kinds", MODELS, ids="+".join)
def test_later_turns_of_an_old_rollout_keep_its_kv_but_do_not_share(cell, monkeypatch, kinds):
    scenario = Scenario(Settings(kinds=kinds), [*serve(0, 33), *train(), *serve(0, 129), *serve(0), Audit()])
    assert run(cell, scenario)["excused reads"]
    remove_rule_for_descendants(monkeypatch)
    with pytest.raises(WrongKV):
        run(cell, scenario)


@pytest.mark.long
def test_seeds_find_the_missing_rule_for_descendants(cell, monkeypatch):
    remove_rule_for_descendants(monkeypatch)
    with pytest.raises(SeedFailed, match="WrongKV"):
        for seed in range(200):
            check_seed(cell, seed, shrink_s=0)


def test_request_that_runs_through_an_update_does_not_share(cell, monkeypatch):
    scenario = Scenario(Settings(step_tokens=40), [Ask(0, 0, 195), Step(0, 2), *train(), Finish(0), Audit()])
    assert run(cell, scenario)["excused reads"]
    monkeypatch.setattr(StalePages, "on_weights_changed", lambda self, cached_media: None)
    with pytest.raises(WrongKV):
        run(cell, scenario)


def test_request_that_starts_over_after_an_update_shares(cell):
    operations = [Ask(0, 0, 195), Step(0, 2), *train(), Step(0), Reset(0, running=True), Finish(0), *serve(1)]
    assert run(cell, Scenario(Settings(step_tokens=40), operations))[PEER_READS] == 192


def test_old_rollout_does_not_load_a_continuation_of_new_kv(cell):
    counts = run(cell, Scenario(Settings(), [*serve(0, 33), *train(), *serve(1), *serve(0)]))
    assert (counts["excused reads"], counts[PEER_READS]) == (32, 0)


def test_new_salt_does_not_hide_old_outputs_of_the_encoder(cell, monkeypatch):
    operations = [*serve(0), *train(), *serve(0, salt=1), Read(1, 0, blocks=4, salt=1)]
    scenario = Scenario(Settings(encoder_tokens=160), operations)
    run(cell, scenario)
    monkeypatch.setattr(StalePages, "_has_stale_media", lambda self, request: False)
    with pytest.raises(WrongKV):
        run(cell, scenario)


def test_images_are_shared_again_after_an_encoder_reset(cell):
    operations = [*serve(0), *train(), Reset(0), ResetEncoder(0), *serve(0), *serve(1)]
    assert run(cell, Scenario(Settings(encoder_tokens=160), operations))[PEER_READS]


@pytest.mark.parametrize(
    ("salts", "reported"), [((0, 0, 1, 0, 0, 1), []), ((0, 0, 0, 0, 1, 1), ["weights_mixed", "cleared"])]
)
def test_engine_reports_while_all_requests_continue_old_kv(cell, monkeypatch, salts, reported):
    notices = {}

    def show(notice, check="", detail=""):
        notice.check = check
        notices[check or "cleared"] = None

    monkeypatch.setattr(stale_pages, "STALE_REQUESTS_MAX", 3)
    monkeypatch.setattr(SharingNotice, "disable", show)
    monkeypatch.setattr(SharingNotice, "clear", show)
    requests = [operation for salt in salts for operation in serve(0, salt=salt)]
    run(cell, Scenario(Settings(), [*serve(0), *train(), *requests]))
    assert list(notices) == reported
