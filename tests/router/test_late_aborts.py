"""Tests of a stopping vLLM that announces a response at once, but aborts it only after its current step."""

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
