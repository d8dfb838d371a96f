"""The request bodies that prefillers and decoders receive."""

import json

import pytest

from p2pkv.scheduler.requests import handoff
from p2pkv.scheduler.requests.body import RequestBody

CHAT = {"messages": [{"role": "user", "content": "hi"}]}
FORCED = {"tool_choice": {"type": "tool", "name": "f"}}
REMOTE = {"do_remote_decode": True, "do_remote_prefill": False}


def body(fields, path="/v1/completions"):
    return RequestBody(path, "", json.dumps(fields).encode())


@pytest.mark.parametrize(
    ("path", "given", "expected"),
    [
        (
            "/v1/chat/completions",
            {"max_completion_tokens": 9, "min_tokens": 5, "stream": True, "stream_options": {}, "seed": 1},
            {"max_tokens": 1, "seed": 1},
        ),
        (
            "/v1/messages",
            {"max_tokens": 8_000, "thinking": {"type": "enabled", "budget_tokens": 4_000}},
            {"max_tokens": 1, "thinking": {"type": "adaptive"}},
        ),
        ("/v1/messages", {"thinking": {"type": "disabled"}}, {"max_tokens": 1, "thinking": {"type": "disabled"}}),
        ("/v1/messages", FORCED, FORCED | {"max_tokens": 1, "stop_sequences": ["{"]}),
        ("/v1/responses", {"max_output_tokens": 9, "store": True}, {"max_output_tokens": 1, "store": False}),
        (
            "/inference/v1/generate",
            {"sampling_params": {"n": 2, "min_tokens": 5, "top_k": 3}},
            {"sampling_params": {"top_k": 3, "max_tokens": 1}},
        ),
    ],
)
def test_prefiller_generates_one_token(path, given, expected):
    fields = body(CHAT | given, path).json
    expected = CHAT | expected | {"stream": False}
    assert json.loads(handoff.prefill_request(path, fields, nixl=False)) == expected
    assert json.loads(handoff.prefill_request(path, fields, nixl=True)) == expected | {"kv_transfer_params": REMOTE}


def test_decoder_gets_the_whole_offer_and_the_clients_own_parameters():
    offer = {"do_remote_prefill": True, "remote_block_ids": [list(range(5_000))], "field_of_tomorrow": None}
    request = body({"prompt": "x", "kv_transfer_params": {"lmcache.tag.user": "a"}})
    made = handoff.decode_request(request.json, json.dumps({"kv_transfer_params": offer}).encode())
    assert json.loads(made) == {"prompt": "x", "kv_transfer_params": offer | {"lmcache.tag.user": "a"}}


@pytest.mark.parametrize(
    "response", [b"", b"[]", b'{"kv_transfer_params":null}', b'{"kv_transfer_params":{"do_remote_prefill":true}}']
)
def test_offer_without_blocks_is_not_passed_on(response):
    assert handoff.decode_request(body({"prompt": "x"}).json, response) is None


@pytest.mark.parametrize(
    ("fields", "found"),
    [
        ({"kv_transfer_params": {"do_remote_prefill": 1}}, True),
        ({"kv_transfer_params": {"remote_block_ids": list(range(5_000))}}, True),
        ({"kv_transfer_params": dict.fromkeys(map(str, range(600)))}, True),
        ({"sampling_params": {"extra_args": {"kv_transfer_params": {"remote_host": "h"}}}}, True),
        ({"sampling_params": dict.fromkeys(map(str, range(600)))}, True),
        ({"bootstrap_room": 0}, True),
        ({"kv_transfer_params": {"do_remote_prefill": False, "remote_host": None, "lmcache.tag.a": "b"}}, False),
        ({"kv_transfer_params": None, "bootstrap_host": None}, False),
    ],
)
def test_clients_own_handshake_is_found(fields, found):
    assert bool(handoff.own_handshake(body({"prompt": "x"} | fields))) == found


@pytest.mark.parametrize(
    ("fields", "ahead", "single"),
    [
        ({"n": 1, "echo": True, "prompt_logprobs": None}, True, True),
        ({"prompt": ["a", "b"]}, False, True),
        ({"prompt_logprobs": 0}, False, True),
        ({"truncate_prompt_tokens": -1}, False, True),
        ({"truncation": "auto"}, False, True),
        ({"n": 2}, True, False),
        ({"n": "2"}, True, False),
        ({"use_beam_search": True}, True, False),
    ],
)
def test_which_requests_can_be_handed_off(fields, ahead, single):
    request = body({"prompt": "x"} | fields)
    assert (handoff.can_prefill_ahead(request), handoff.is_one_sequence(request)) == (ahead, single)


def test_request_whose_decoder_would_not_read_its_cache_is_not_handed_off():
    assert not handoff.can_prefill_ahead(body(CHAT | {"echo": True}, "/v1/chat/completions"))
    for sampling in {}, {"prompt_logprob_token_ids": [1]}, {"skip_reading_prefix_cache": True}:
        request = body({"token_ids": [1], "sampling_params": sampling}, handoff.GENERATE)
        assert handoff.can_prefill_ahead(request) == (not sampling)
