"""This vLLM accepts the router's one-token copy of a request, and the copy differs in nothing that is rendered."""

import importlib.util
import inspect
import json
import sys
import warnings
from unittest.mock import MagicMock

import pytest

from p2pkv.scheduler.requests.body import JsonObject
from p2pkv.scheduler.requests.handoff import GENERATE, prefill_request
from p2pkv.scheduler.requests.routes import CHAT, COMPLETIONS, MESSAGES, RESPONSES

with warnings.catch_warnings(action="ignore"):
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    for name in ("orjson", "meteorjson"):  # newer sources import one of them, for their HTTP layer only
        if importlib.util.find_spec(name) is None:
            sys.modules[name] = MagicMock()
    from vllm.entrypoints.anthropic.protocol import AnthropicMessagesRequest
    from vllm.entrypoints.anthropic.serving import AnthropicServingMessages
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.entrypoints.openai.completion.protocol import CompletionRequest
    from vllm.entrypoints.openai.responses.protocol import ResponsesRequest
    from vllm.entrypoints.scale_out.token_in_token_out.protocol import GenerateRequest

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

CLASSES = {
    COMPLETIONS: CompletionRequest, CHAT: ChatCompletionRequest, MESSAGES: AnthropicMessagesRequest,
    RESPONSES: ResponsesRequest, GENERATE: GenerateRequest,
}  # fmt: skip
NOT_RENDERED = {
    "max_tokens", "max_completion_tokens", "max_output_tokens", "min_tokens", "n", "use_beam_search", "stop", "store",
    "stream", "stream_options", "thinking_token_budget", "kv_transfer_params", "request_id", "sampling_params",
}  # fmt: skip
LONG = {"max_tokens": 8_000, "min_tokens": 50}
SAMPLING = LONG | {"n": 3, "thinking_token_budget": 4_000}
STREAM = {"stream": True, "stream_options": {"include_usage": True}}
TURN = {"messages": [{"role": "user", "content": "hi"}]}
TOOL = {"tools": [{"name": "f", "input_schema": {"type": "object"}}], "tool_choice": {"type": "tool", "name": "f"}}


def parse(path, text):
    request = CLASSES[path].model_validate(json.loads(text))
    return AnthropicServingMessages.to_chat_completion_request(request) if path == MESSAGES else request


@pytest.mark.parametrize("nixl", [False, True])
@pytest.mark.parametrize(
    ("path", "fields"),
    [
        (COMPLETIONS, {"prompt": "hi"} | SAMPLING | STREAM),
        (COMPLETIONS, {"prompt": "hi", "echo": True, "max_tokens": 0}),
        (CHAT, TURN | SAMPLING | STREAM | {"max_completion_tokens": 8_000, "reasoning_effort": "high"}),
        (CHAT, TURN | {"n": 3, "use_beam_search": True}),
        (MESSAGES, TURN | LONG | {"stream": True, "thinking": {"type": "enabled", "budget_tokens": 4_000}}),
        (MESSAGES, TURN | LONG | {"thinking": {"type": "disabled"}}),
        (MESSAGES, TURN | LONG | TOOL),
        (RESPONSES, {"input": "hi", "max_output_tokens": 8_000, "min_tokens": 50, "reasoning": {"effort": "high"}}),
        (GENERATE, {"token_ids": [1, 2], "sampling_params": SAMPLING} | STREAM),
    ],
)
def test_copy_is_valid_and_has_the_same_prompt(path, fields, nixl):
    text = json.dumps({"model": "m"} | fields).encode()
    original, copy = parse(path, text), parse(path, prefill_request(path, JsonObject(text), nixl=nixl))
    assert copy.model_dump(exclude=NOT_RENDERED) == original.model_dump(exclude=NOT_RENDERED)
    if path in (CHAT, MESSAGES, RESPONSES):
        defaults = (None, "auto")[: len(inspect.signature(copy.build_chat_params).parameters)]  # differs by version
        assert copy.build_chat_params(*defaults) == original.build_chat_params(*defaults)
    if path == GENERATE:
        sampling = copy.sampling_params
    else:
        limit = getattr(copy, "max_completion_tokens", None) or getattr(copy, "max_tokens", 9)
        sampling = copy.to_sampling_params(limit, {})
    assert (sampling.max_tokens, sampling.n, copy.stream) == (1, 1, False)
