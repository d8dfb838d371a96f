"""The usage that a client gets after a handoff."""

import json

import pytest

from p2pkv.scheduler.requests import usage
from p2pkv.scheduler.requests.usage import CacheUsage, UsageCorrection, reported_usage


def completion(read, written):
    return {"prompt_tokens": 1_005, "prompt_tokens_details": {"cached_tokens": read, "created_cache_tokens": None}}


def chat(read, written):
    return {"prompt_tokens": 1_005, "prompt_tokens_details": {"cached_tokens": read, "created_cache_tokens": written}}


def message(read, written):
    return {
        "input_tokens": 1_005 - read - written,
        "cache_creation_input_tokens": written,
        "cache_read_input_tokens": read,
    }


def response(read, written):
    details = {"cached_tokens": read, "cache_write_tokens": written, "cached_tokens_per_turn": [read]}
    return {"input_tokens": 1_005, "input_tokens_details": details}


def encode(value):
    return json.dumps(value, separators=(",", ":")).encode()


def whole(counts):
    return encode({"content": [{"input": {"usage": chat(999, 0)}, "text": "}"}], "usage": counts})


def stream(counts):
    events = {"message": {"usage": counts}}, {"text": "cache"}, {"usage": counts}, {"response": {"usage": counts}}
    return b"".join(b"event: e\r\ndata: %b\r\n\r\n" % encode(each) for each in events) + b"data: [DONE]\n\n"


def corrected(body, prefill, size=10_000, on_skipped=pytest.fail):
    correction = UsageCorrection(prefill, streams=body.startswith(b"event"), on_skipped=on_skipped)
    return b"".join(correction.feed(body[at : at + size]) for at in range(0, len(body), size)) + correction.flush()


@pytest.mark.parametrize("form", [whole, stream])
@pytest.mark.parametrize("api", [completion, chat, message, response])
def test_client_gets_the_prefillers_counts_however_the_body_is_split(api, form):
    for counts in (0, 1_000), (200, 800), (200, 0), (1_000, 0):
        for size in 1, 7, 10_000:
            assert corrected(form(api(1_000, 0)), reported_usage(whole(api(*counts))), size) == form(api(*counts))


@pytest.mark.parametrize(
    "body", [whole(chat(100, 900)), whole(None), whole(chat("9", 0)), whole(chat(999, 0))[:-1], b"x}"]
)
def test_lower_count_or_unknown_body_is_unchanged(body):
    assert corrected(body, CacheUsage(200)) == body


def test_hits_of_later_tool_turns_stay():
    def turns(*cached):
        return whole({"input_tokens_details": {"cached_tokens": sum(cached), "cached_tokens_per_turn": cached}})

    assert corrected(turns(1_000, 1_200), CacheUsage(0)) == turns(0, 1_200)


def test_token_event_is_neither_copied_nor_delayed():
    event = b'data: {"text":"a","usage":{"prompt_tokens":9}}\n\n'
    assert UsageCorrection(CacheUsage(0), streams=True, on_skipped=pytest.fail).feed(event) is event


def test_oversized_body_passes_and_is_reported(monkeypatch):
    monkeypatch.setattr(usage, "BUFFER_BYTES_MAX", 50)
    body, causes = whole(chat(1_000, 0)), []
    assert corrected(body, CacheUsage(0), 7, causes.append) == body and len(causes) == 1


def test_offer_has_the_count_if_the_usage_does_not():
    assert reported_usage(encode({"kv_transfer_params": {"remote_prefill_cached_tokens": 5}})) == CacheUsage(5)
