"""Every route and chat field of this vLLM has been classified for the router."""

from __future__ import annotations

import re
import warnings
from pathlib import Path

import pytest

from p2pkv.scheduler.requests.routes import is_admin
from tests.router.vllm_surface import ADMIN, CHAT_FIELDS, ROUTES

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    vllm = pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest

ROUTE = re.compile(r'(?:@\w+\.(?:get|post|put|patch|delete|websocket|api_route)|\.add_api_route)\(\s*"(/[^"]*)"')


def test_every_route_is_classified_and_the_router_blocks_the_administrative_ones() -> None:
    sources = (Path(vllm.__file__).parent / "entrypoints").rglob("*.py")
    routes = {route for source in sources for route in ROUTE.findall(source.read_text())}
    assert "/v1/chat/completions" in routes and routes - ROUTES == set()
    assert set(filter(is_admin, ROUTES)) == ADMIN | {"/metrics"}


def test_every_chat_field_is_classified() -> None:
    assert ChatCompletionRequest.model_fields.keys() - CHAT_FIELDS == set()
