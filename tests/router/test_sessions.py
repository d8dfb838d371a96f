"""Prompt caching fields take retention leases on a real agent. The test stores the blocks in the engine's place."""

import pytest

from p2pkv.index.hashing import VllmHasher
from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.cluster.pools import serve
from tests.cluster.retained_prompts import LIMIT, cached, retained, turn_over
from tests.cluster.tiers import findings
from tests.router.cells import LAYOUT, Cell
from tests.router.engines import Engine, tokens_of
from tests.router.envoy import EnvoyProcess
from tests.router.process import ask

pytestmark = [pytest.mark.cluster]

ALICE = {"authorization": "Bearer alice", "x-claude-code-session-id": "s"}
FINAL = {"x-dynamo-session-final": "true"}


@pytest.fixture
def cell(cluster):
    with Engine("a") as engine:
        yield Cell(cluster, engine)


def wait_for_leases(router, result, count):
    eventually(lambda: total(scrape(router.url), "p2pkv_router_leases_total", result=result) == count, 30.0)


def test_prompt_survives_a_turnover_until_its_own_client_ends_the_session(cell):
    with (
        cell.router("router.retention_max_s=3600", "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [cell.engine.address]) as envoy,
    ):
        (body, keys), (_, other) = cell.prompt(1), cell.prompt(2)
        assert ask(f"{envoy.url}/v1/completions", body, ALICE)[2]["x-p2pkv-why"].endswith("retain_s=3600")
        wait_for_leases(router, "retained", 1)
        ask(f"{router.url}/v1/completions", body, ALICE | FINAL | {"authorization": "Bearer mallory"})
        wait_for_leases(router, "released", 1)
        turn_over(cell.cache)
        assert (cached(cell.cache, keys), cached(cell.cache, other)) == (20, 0)
        ask(f"{router.url}/v1/completions", body, ALICE | FINAL)
        wait_for_leases(router, "released", 2)
    turn_over(cell.cache)
    assert cached(cell.cache, keys) == 0


def test_lease_expires_at_the_operators_limit(cell):
    with cell.router("router.retention_max_s=0.2") as router:
        ask(f"{router.url}/v1/completions", cell.prompt(1)[0])
        wait_for_leases(router, "retained", 1)
    eventually(lambda: retained(cell.agent) == 0)


@pytest.mark.parametrize(("limit_s", "status"), [(0, 200), (60, 401)])
def test_nothing_is_retained_by_default_or_for_a_rejected_request(cell, limit_s, status):
    cell.engine.status = status
    with cell.router(f"router.retention_max_s={limit_s}") as router:
        assert ask(f"{router.url}/v1/completions", cell.prompt(1)[0])[0] == status
    assert retained(cell.agent) == 0  # a router finishes its lease requests before it exits


def test_refused_lease_fails_no_request_and_is_reported(cell):
    with cell.router("router.retention_max_s=60") as router:
        assert ask(f"{router.url}/v1/completions", cell.prompt(1, LIMIT + 1)[0])[0] == 200
        wait_for_leases(router, "refused", 1)
        eventually(lambda: "retention.share" in str(findings(cell.agent, "router-degraded")), 30.0)
        assert ask(f"{router.url}/v1/completions", cell.prompt(2)[0] | {"prompt_cache_retention": "soon"})[0] == 200
        wait_for_leases(router, "failed", 1)
        eventually(lambda: "is not a duration" in str(findings(cell.agent, "router-degraded")), 30.0)


def test_lease_of_a_recognized_turn_covers_the_whole_prompt(cell):
    with (
        cell.router("router.retention_max_s=3600", "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [cell.engine.address]) as envoy,
    ):
        for turn, url in enumerate([router.url, router.url, envoy.url], 1):
            body = {"model": "m", "prompt": "word" * (15 + 5 * turn) * LAYOUT.block_tokens + "?"}
            keys = VllmHasher("sha256", none_hash=bytes(32)).block_hashes(tokens_of(body), LAYOUT.block_tokens)
            serve(cell.cache, keys)
            ask(f"{url}/v1/completions", body | {"prompt_cache_retention": "1h"}, ALICE)
            wait_for_leases(router, "retained", turn)
        assert total(scrape(router.url), "p2pkv_router_recognized_prompts_total") == 2
    turn_over(cell.cache)
    assert cached(cell.cache, keys) == 30
