"""Routing to data-parallel ranks that each have their own port, as a proxy and behind a real Envoy."""

from contextlib import ExitStack

import grpc
import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv.scheduler.server import envoy_messages as ext
from p2pkv.scheduler.server.ext_proc import DESTINATION, LB, SUBSET
from tests.cluster.agents import eventually
from tests.router.engines import Engine
from tests.router.envoy import EnvoyProcess
from tests.router.ports import consecutive_ports
from tests.router.process import RouterProcess, ask, by

SHORT = {"model": "m", "prompt": "x"}
PICKER = "router.ext_proc=127.0.0.1:0"
WITHOUT_GRACE = """
from p2pkv.cli import main
from p2pkv.scheduler.engines import fleet, missing_ranks
fleet.RANKS_INTERVAL_S, missing_ranks.GRACE_S = 0.05, 0
main()
"""


@pytest.fixture
def ranks():
    with ExitStack() as running:
        engines = [running.enter_context(Engine(str(rank), port)) for rank, port in enumerate(consecutive_ports(4))]
        for each in engines:
            each.metrics = f'vllm:num_requests_running{{engine="{each.name}"}} 0'
        yield engines


def as_range(ranks):
    return f"{ranks[0].address}-{ranks[-1].address.rpartition(':')[2]}"


def reached(url, body=SHORT):
    return by(ask(f"{url}/v1/completions", body))


def picked(router, subset=None):
    """Return the addresses that the picker names for a request without a body."""
    request = ext.ProcessingRequest()
    request.request_headers.end_of_stream = True
    request.request_headers.headers.headers.add(key=":path", raw_value=b"/version")
    if subset is not None:
        request.metadata_context.filter_metadata[SUBSET].update({f"{DESTINATION}-subset": subset})
    with grpc.insecure_channel(f"127.0.0.1:{router.ext_proc}") as channel:
        process = channel.stream_stream(
            f"/{ext.SERVICE}/Process", ext.ProcessingRequest.SerializeToString, ext.ProcessingResponse.FromString
        )
        [response] = process(iter([request]), timeout=30)
    return [] if response.HasField("immediate_response") else response.dynamic_metadata[LB][DESTINATION].split(",")


@pytest.mark.long
def test_proxy_and_picker_reach_the_idle_rank_without_a_rank_header(ranks):
    with (
        RouterProcess([], f"router.dns={as_range(ranks)}", PICKER) as router,
        EnvoyProcess([router.ext_proc], [each.address for each in ranks]) as envoy,
    ):
        for idle in ranks:
            for each in ranks:
                each.waiting = 0 if each is idle else 50

            def waiting(**labels):
                return total(scrape(router.url), "p2pkv_router_engine_waiting", **labels)

            eventually(lambda idle=idle: waiting() == 150 and not waiting(endpoint=f"http://{idle.address}"))
            for url in (router.url, envoy.url):
                assert reached(url) == idle.name
                assert "x-data-parallel-rank" not in idle.headers


@pytest.mark.long
def test_failed_rank_leaves_the_others_in_use(ranks):
    with RouterProcess([as_range(ranks)]) as router:
        ranks[0].status = 503
        eventually(lambda: reached(router.url) and total(scrape(router.url), "p2pkv_router_engine_failures_total"))
        used = set()
        eventually(lambda: used.add(reached(router.url)) or used == {"1", "2", "3"})


@pytest.mark.parametrize(("status", "attempts"), [(500, 1), (503, 1), (429, 3)])
def test_retry_leaves_a_failing_server_but_not_a_full_rank(ranks, status, attempts):
    for each in ranks:
        each.status = status
    with Engine("busy") as busy:
        busy.waiting = 50
        with RouterProcess([as_range(ranks), busy.address]) as router:
            assert ask(f"{router.url}/v1/completions", SHORT)[0] == (429 if status == 429 else 200)
    assert sum(len(each.asked) for each in ranks) == attempts


def test_only_server_is_retried_on_another_rank(ranks):
    ranks[0].status = 503
    for each in ranks[1:]:
        each.waiting = 50
    with RouterProcess([as_range(ranks)]) as router:
        assert reached(router.url) != "0"
    assert len(ranks[0].asked) == 1


def test_picker_falls_back_to_another_server_and_obeys_the_subset(ranks):
    with Engine("busy") as busy:
        busy.waiting = 50
        with RouterProcess([as_range(ranks), busy.address], PICKER, "router.ext_proc_fallbacks=1") as router:
            assert picked(router)[1] == busy.address
            assert picked(router, [ranks[2].address]) == [ranks[2].address]
            assert len(picked(router, ["127.0.0.1"])) == 2
            assert picked(router, ["127.0.0.2"]) == []


@pytest.mark.long
def test_ranks_whose_ports_are_not_given_are_reported(ranks, capfd):
    with RouterProcess([ranks[0].address, ranks[3].address], program=["-c", WITHOUT_GRACE]) as router:
        eventually(lambda: total(scrape(router.url), "p2pkv_router_ranks_missing") == 2)
    assert capfd.readouterr().err.count(f"{ranks[3].address} is one of at least 4") == 1
