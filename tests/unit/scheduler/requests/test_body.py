"""Reading a request's body, and rewriting it for an engine's tokenizer."""

from __future__ import annotations

import json
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv.index.vllm_hashes import pack_tokens
from p2pkv.scheduler.engines.endpoint import Endpoint, ServedModel
from p2pkv.scheduler.requests.body import JsonObject, RequestBody
from p2pkv.scheduler.requests.routes import CHAT, COMPLETIONS
from p2pkv.scheduler.requests.tokens import RequestTokenizer, tokenize_request
from p2pkv.scheduler.routing.history import prefix_keys
from p2pkv.scheduler.routing.prompt_reader import cache_of

TEXT = st.text(st.sampled_from('a"\\{[,: \né\ud83d'), max_size=6)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=8,
)
HELLO = [{"role": "user", "content": "hello"}]


def read(path: str, **fields: object) -> RequestBody:
    return RequestBody(path, "application/json", json.dumps(fields).encode())


def tokenized(path: str, kind: str = "vllm", **fields: object) -> dict:
    body, engine = read(path, **fields), Endpoint("http://engine:8000")
    engine.kind = kind
    return json.loads(tokenize_request(body, body.prompt, engine))


@settings(derandomize=True, max_examples=150, deadline=None)
@given(st.dictionaries(TEXT.filter(bool), VALUES, max_size=4), st.sampled_from([None, 1]))
def test_members_are_found_as_pythons_parser_finds_them(members: dict, indent: int | None) -> None:
    found = JsonObject(json.dumps(members, indent=indent).encode())
    assert {name: found.value(name) for name in found.spans} == members == json.loads(found.encode({}))


@settings(derandomize=True, max_examples=300, deadline=None)
@given(st.lists(st.sampled_from([b"{", b"}", b"[", b"]", b",", b":", b'"', b"\\", b"1", b"\xff", b'"type":"image"'])))
def test_no_body_raises(parts: list[bytes]) -> None:
    for head, tail in (b"", b""), (b'{"messages":[{', b"}]}"), (b'{"model":', b',"messages":[1]}'):
        body = RequestBody(CHAT, "", head + b"".join(parts) + tail)
        assert isinstance(body.model, str) and prefix_keys(body).size_bytes <= len(body.json.text)


@pytest.mark.parametrize(
    "text",
    [
        b'\xef\xbb\xbf{"model": "m"}',
        b'{"model": "first", "mod\\u0065l": "m"}',
        b'{"logit_bias": {"7": -Infinity}, "model": "m"}',
        b'{"deep": ' + b"[" * 100_000 + b"]" * 100_000 + b', "model": "m"}',
    ],
    ids=["byte order mark", "duplicate", "infinity", "deep"],
)
def test_the_model_is_read_from_unusual_json(text: bytes) -> None:
    assert RequestBody(CHAT, "", text).model == "m"


@pytest.mark.parametrize(
    ("head", "item", "tail"),
    [
        (b'{"messages":[', b"[],", b"[]]}"),
        (b'{"messages":[', b"{},", b"{}]}"),
        (b'{"messages":[', b"1,", b"1]}"),
        (b'{"model":[', b"[],", b"[]]}"),
        (b"{", b'"a":0,', b'"a":0}'),
    ],
)
def test_reading_takes_less_memory_than_the_body(head: bytes, item: bytes, tail: bytes) -> None:
    text = head + item * ((9 << 20) // len(item)) + tail
    tracemalloc.start()
    try:
        prefix_keys(RequestBody(CHAT, "", text))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < len(text)


@pytest.mark.parametrize(
    ("fields", "tokens"),
    [
        ({"prompt": [1, 2, 3]}, [1, 2, 3]),
        ({"prompt": [[1, 2], [3]]}, [1, 2]),
        ({"prompt": [1, 2, 3], "truncate_prompt_tokens": 2}, [2, 3]),
        ({"prompt": [1, 2, 3], "truncate_prompt_tokens": 2, "truncation_side": "right"}, [1, 2]),
        ({"prompt": [-1]}, []),
    ],
)
async def test_token_ids_are_used_as_the_engine_will_use_them(fields: dict, tokens: list[int]) -> None:
    assert (await RequestTokenizer(None).tokenize(read(COMPLETIONS, **fields), "", [])).packed == pack_tokens(tokens)


def test_an_image_counts_as_little_text_and_ends_what_is_tokenized() -> None:
    image = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "x" * 1_000_000}}]}
    quoted = {"role": "user", "content": json.dumps(image["content"][0])[:40]}
    assert read(CHAT, messages=[quoted, image]).prompt.text_bytes < 20_000
    assert tokenized(CHAT, messages=[quoted, image, quoted])["messages"] == [quoted, {"role": "user", "content": "."}]


def test_fields_that_the_router_does_not_know_reach_the_tokenizer() -> None:
    assert tokenized(CHAT, messages=HELLO, future=[1], stream=True) == {"messages": HELLO, "future": [1]}
    assert tokenized("/generate", "sglang", text=["one", "two"]) == {"prompt": "one"}


def test_fields_that_vllms_tokenize_route_drops_become_template_arguments() -> None:
    fields = {"messages": HELLO, "reasoning_effort": "none", "documents": [{}], "chat_template_kwargs": {"own": 1}}
    arguments = {"own": 1, "reasoning_effort": "none", "documents": [{}], "enable_thinking": False}
    assert tokenized(CHAT, **fields)["chat_template_kwargs"] == arguments
    assert tokenized(CHAT, "sglang", **fields) == fields
    thought = {"role": "assistant", "reasoning_content": "hm", "reasoning": None}
    assert tokenized(CHAT, messages=[thought])["messages"][0]["reasoning"] == "hm"


def test_the_fields_in_other_engines_hashes_reach_the_lookup() -> None:
    engine = Endpoint("http://engine:8000")
    engine.models = {"m": ServedModel("m"), "tuned": ServedModel("/adapters/tuned", "m")}
    parameters = {"lmcache.tag.user": "u", "other": 1}
    asked = cache_of([engine], read(CHAT, model="m", lora_path="tuned", extra_key="k", kv_transfer_params=parameters))
    assert (asked.model, asked.lora_name, asked.extra_key, asked.lmcache_tags) == ("m", "tuned", "k", {"user": "u"})


@pytest.mark.parametrize(
    ("path", "fields", "sequences"),
    [
        ("/v1/completions", {"prompt": [1, 2, 3]}, 1),
        ("/v1/completions", {"prompt": [[1], [2], [3]], "n": 2}, 6),
        ("/v1/completions", {"prompt": ["a"] * 100}, 100),
        ("/v1/completions", {"prompt": "a", "n": 2, "best_of": 5}, 5),
        ("/v1/completions", {"prompt": "a", "n": -1}, 1),
        ("/v1/completions", {"prompt": "a", "n": 10**9}, 1_024),
        ("/v1/chat/completions", {"messages": [{"role": "user", "content": "a"}] * 3, "n": 4}, 4),
        ("/generate", {"text": ["a", "b"], "sampling_params": {"n": 3}}, 6),
        ("/v1/embeddings", {"input": ["a", "b", "c"]}, 3),
        ("/v1/embeddings", {"input": [1, 2, 3]}, 1),
        ("/v1/rerank", {"query": "a", "documents": ["b", "c"]}, 2),
        ("/v1/models", {}, 1),
    ],
)
def test_sequences_are_counted_as_in_the_engines_metrics(path, fields, sequences) -> None:
    assert RequestBody(path, "", json.dumps(fields).encode()).sequences == sequences
