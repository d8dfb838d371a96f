"""Tests of which responses count as aborted."""

import json

import pytest

from p2pkv.scheduler.engines.abort_detector import AbortDetector
from tests.router.generation import recorded


@pytest.mark.parametrize("version", ["vllm-0.32", "vllm-0.36"])
def test_complete_response_is_no_abort_however_it_is_split(version):
    for name, (_, text) in recorded(version, "completed").items():
        body = text.encode()
        for at in range(len(body)):
            detector = AbortDetector()
            assert not detector.is_in(body[:at]) and not detector.is_in(body[at:]), (name, at)


def test_only_the_documented_routes_hide_a_truncation():
    responses = recorded("vllm-0.36", "truncated")
    hidden = {name for name, (_, text) in responses.items() if not AbortDetector().is_in(text.encode())}
    assert hidden == {"/v1/responses", "/cohere/v2/chat"}


def test_stream_with_only_its_usage_is_an_abort():
    assert AbortDetector().is_in(b'data: {"choices":[],"usage":{"completion_tokens":0}}\n\n')


def test_echoed_fields_are_no_abort():
    response = json.loads(recorded("vllm-0.36", "completed")["/v1/responses"][1])
    response["metadata"] = {"finish_reason": "abort", "status": "cancelled", "type": "message"}
    assert not AbortDetector().is_in(json.dumps(response).encode())
