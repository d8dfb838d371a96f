"""Tests of a stopping vLLM that announces a response at once, but aborts it only after its current step."""

import json
from urllib.request import Request, urlopen

import pytest

from tests.router.engines import Engine
from tests.router.generation import recorded, requests_for
from tests.router.process import RouterProcess, ask


def test_responses_stream_that_is_aborted_after_a_long_step_is_retried():
    name = "/v1/responses stream"
    path, body = requests_for("vllm")[name]
    _, stream = recorded("vllm-0.36", "aborted")[name]
    *announcements, completed = stream.strip().split("\n\n")
    with Engine("stopping") as stopping, Engine("other") as other:
        stopping.stream_events = ["\n\n".join(announcements), completed]
        stopping.step_s = 0.2
        other.waiting = 500
        other.stream_events = ['data: "other"']
        with RouterProcess([stopping.address, other.address]) as router:
            assert ask(router.url + path, body)[1] == b'data: "other"\n\n'
        assert stopping.asked


@pytest.mark.parametrize("stops", [True, False])
def test_responses_stream_at_a_paused_engine_is_retried_only_if_that_stops(stops):
    name = "/v1/responses stream"
    path, body = requests_for("vllm")[name]
    _, stream = recorded("vllm-0.36", "aborted" if stops else "completed")[name]
    created, in_progress, rest = stream.strip().split("\n\n", 2)
    with Engine("first") as first, Engine("other") as other:
        vars(first).update(paused=True, stream_events=[f"{created}\n\n{in_progress}", rest])
        vars(other).update(paused=True, waiting=500, stream_events=['data: "other"'])
        with RouterProcess([first.address, other.address]) as router:
            request = Request(router.url + path, json.dumps(body).encode(), {"content-type": "application/json"})
            with urlopen(request, timeout=30) as response:
                other.paused = False
                vars(first).update(stopping=stops, paused=stops)
                assert response.read().decode() == ('data: "other"\n\n' if stops else stream)
        assert first.asked
