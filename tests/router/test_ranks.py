"""Routing to the data-parallel ranks of an engine, as a proxy and behind a real Envoy."""

import pytest

from p2pkv.launch.metrics import scrape, total
from p2pkv.scheduler.engines.load import read_load
from tests.cluster.agents import eventually
from tests.router.engines import Engine
from tests.router.envoy import BODY_MODES, EnvoyProcess
from tests.router.process import RouterProcess, ask, by
from tests.router.rank_metrics import HEADER, metrics

SHORT = {"model": "m", "prompt": "x"}


def ranks_reached(url, engine, body=SHORT, count=12):
    found = set()
    for _ in range(count):
        assert by(ask(f"{url}/v1/completions", body, {HEADER: "7"})) == engine.name
        found.add(",".join(engine.headers.get_all(HEADER) or ["none"]))
    return found


@pytest.fixture
def engine():
    with Engine("a") as running:
        running.metrics = metrics(0, 0, 0)
        yield running


@pytest.mark.parametrize(
    ("text", "waiting"),
    [
        (metrics(3), []),
        (metrics(3, 5), [3, 5]),
        (metrics(3, 5, first=4), [3, 5]),
        (metrics(3) + "\n" + metrics(5, first=2), []),
        ('sglang:num_running_reqs{dp_rank="0"} 1\nsglang:num_running_reqs{dp_rank="1"} 1', []),
    ],
)
def test_ranks_are_read_only_from_a_complete_list(text, waiting):
    assert [each.waiting for each in read_load(text).ranks] == waiting


@pytest.mark.parametrize(
    ("listed", "count", "role", "waiting"),
    [(2, 2, "unified", [0, 1]), (2, 4, "unified", []), (2, 0, "unified", []), (2, 2, "prefill", [])],
    ids=["all", "some on another node", "older connector", "prefiller"],
)
def test_sglangs_ranks_are_read_only_if_the_router_can_choose_each(listed, count, role, waiting):
    lines = [f"sglang:p2pkv_data_parallel_ranks {count}"]
    for rank in range(listed):
        for tp_rank in (2 * rank, 2 * rank + 1):
            labels = f'{{dp_rank="{rank}",engine_type="{role}",tp_rank="{tp_rank}"}}'
            lines += [f"sglang:max_total_num_tokens{labels} 1000", f"sglang:num_queue_reqs{labels} {rank}"]
    assert [each.waiting for each in read_load("\n".join(lines)).ranks] == waiting


def test_proxy_and_picker_choose_the_idle_rank_whatever_the_client_says(engine):
    engine.metrics = metrics(50, 0, 50)
    with (
        RouterProcess([engine.address], "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [engine.address]) as envoy,
    ):
        assert ranks_reached(router.url, engine) == ranks_reached(envoy.url, engine) == {"1"}
        assert ask(f"{router.url}/v1/completions", SHORT)[2]["x-p2pkv-why"].endswith(" rank=1")
        engine.metrics = ""
        eventually(lambda: ranks_reached(router.url, engine) == {"7"})


def test_prompt_stays_on_its_rank_until_that_is_busy(engine):
    body = {"model": "m", "prompt": "once upon a time " * 200}
    with RouterProcess([engine.address]) as router:
        [rank] = ranks_reached(router.url, engine, body)
        engine.metrics = metrics(*(50 * (str(each) == rank) for each in range(3)))
        eventually(lambda: rank not in ranks_reached(router.url, engine, body))


def test_operator_can_leave_the_choice_to_clients(engine):
    with RouterProcess([engine.address], "router.ranks=false") as router:
        assert ranks_reached(router.url, engine) == {"7"}


def test_rank_that_no_longer_exists_fails_no_request(engine):
    engine.metrics, engine.lacks_ranks = metrics(5, 5, 0), {"2"}
    with RouterProcess([engine.address]) as router:
        assert by(ask(f"{router.url}/v1/completions", SHORT)) == "a"
        assert ranks_reached(router.url, engine) <= {"0", "1"}
    assert len(engine.asked) == 14


def test_server_with_other_rank_numbers_gets_requests_without_the_header(engine):
    engine.metrics, engine.lacks_ranks = metrics(0, 9, first=2), {"0", "1"}
    with (
        RouterProcess([engine.address], "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [engine.address]) as envoy,
    ):
        assert [ask(f"{envoy.url}/v1/completions", SHORT)[0] for _ in range(3)] == [200, 200, 200]
        assert engine.headers[HEADER] is None


@pytest.mark.parametrize("mode", BODY_MODES)
@pytest.mark.parametrize("form", ["whole", "stream", "error event"])
def test_rank_that_an_engine_refuses_fails_no_request_behind_envoy(engine, mode, form):
    engine.metrics, engine.rank_error = metrics(5, 5, 0), "unexpected header"
    engine.refused_field, engine.refuses_in_stream = "invalid", form == "error event"
    body = SHORT | {"stream": form != "whole"}
    with (
        RouterProcess([engine.address], "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [engine.address], mode) as envoy,
    ):
        url = f"{envoy.url}/v1/completions"
        _, expected, expected_headers = ask(f"{envoy.plain}/v1/completions", body)
        assert ask(url, body | {"invalid": 1})[0] == 400
        assert total(scrape(router.url), "p2pkv_router_rank_rejections_total") == 0
        engine.lacks_ranks = {"2"}
        status, answer, headers = ask(url, body, {"authorization": "Bearer client"})
        assert (status, answer) == (200, expected)
        assert headers.get_content_type() == expected_headers.get_content_type()
        assert (engine.headers[HEADER], engine.headers["authorization"]) == (None, "Bearer client")
        assert total(scrape(router.url), "p2pkv_router_rank_rejections_total") == 1
        assert ranks_reached(envoy.url, engine) <= {"0", "1"}


def test_picker_names_no_rank_without_the_body(engine):
    engine.lacks_ranks = {"0", "1", "2"}
    with (
        RouterProcess([engine.address], "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [engine.address], "NONE") as envoy,
    ):
        assert ask(f"{envoy.url}/v1/completions", SHORT)[0] == 200
    assert len(engine.asked) == 1


def test_picker_never_calls_an_administrative_route_itself(engine):
    engine.lacks_ranks, engine.rank_error = {"0", "1", "2"}, "unexpected header"
    with (
        RouterProcess([engine.address], "router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [engine.address]) as envoy,
    ):
        assert ask(f"{envoy.url}/sleep", SHORT)[0] == 400
    assert len(engine.asked) == 1


def test_rust_front_end_gets_global_rank_numbers(engine):
    engine.kind, engine.metrics = "vllm-frontend-rs", metrics(9, 0, first=2)
    with RouterProcess([engine.address]) as router:
        assert ranks_reached(router.url, engine, count=1) == {"3"}


def test_unknown_error_blames_the_rank_only_if_the_request_succeeds_without_it(engine):
    def rejections():
        return total(scrape(router.url), "p2pkv_router_rank_rejections_total")

    engine.metrics, engine.refused_field = metrics(0, 9), "invalid"
    with RouterProcess([engine.address]) as router:
        assert ask(f"{router.url}/v1/completions", SHORT | {"invalid": 1})[0] == 400
        assert (len(engine.asked), rejections()) == (2, 0)
        engine.lacks_ranks, engine.rank_error = {"0", "1"}, "unexpected header"
        assert ranks_reached(router.url, engine, count=2) == {"7"}, "the client's own header"
        assert (len(engine.asked), rejections()) == (5, 1)


def test_invalid_request_is_not_repeated_for_a_rank_that_works(engine):
    engine.metrics, engine.refused_field = metrics(0, 90), "invalid"
    with RouterProcess([engine.address]) as router:
        assert ranks_reached(router.url, engine, count=1) == {"0"}
        assert ask(f"{router.url}/v1/completions", SHORT | {"invalid": 1})[0] == 400
    assert len(engine.asked) == 2


def test_ranks_of_a_failing_engine_do_not_use_up_the_retries(engine):
    engine.metrics, engine.status = metrics(0, 0, 0, 0), 503
    with Engine("b") as busy:
        busy.waiting = 50
        with RouterProcess([engine.address, busy.address]) as router:
            assert by(ask(f"{router.url}/v1/completions", SHORT)) == "b"
    assert len(engine.asked) == 1
