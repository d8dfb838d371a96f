"""Input formats accepted by ``p2pkv lookup`` and ``p2pkv explain``."""

from __future__ import annotations

import pytest

from p2pkv.cli.endpoint import endpoint
from p2pkv.cli.ops.lookup import prompt_fields
from p2pkv.errors import InvalidArgument


@pytest.mark.parametrize("text", ["1,2,3", "1 2 3", "[1, 2, 3]", "[1,2,3]\n", "1; 2; 3"])
def test_tokens_may_be_a_list(text: str) -> None:
    assert prompt_fields(text, None, hashes_as="hashes") == {"token_ids": [1, 2, 3]}


def test_hashes_accept_hex_or_event_integers() -> None:
    texts = ["0123456789abcdef", "1234567890123456"]
    assert prompt_fields(None, str(texts), hashes_as="hashes") == {"hashes": texts}
    assert prompt_fields(None, "[18446744073709551615, 7]", hashes_as="hashes") == {"hashes": [(1 << 64) - 1, 7]}


@pytest.mark.parametrize(
    ("agent", "url"),
    [
        ("10.0.0.5:7840", "http://10.0.0.5:7840"),
        ("http://10.0.0.5:7840/", "http://10.0.0.5:7840"),
        ("https://agent.example/p2pkv", "https://agent.example:7840/p2pkv"),
        ("node-7", "http://node-7:7840"),
        ("[::1]:80", "http://[::1]:80"),
    ],
)
def test_an_agent_may_be_named_by_its_url(agent: str, url: str) -> None:
    assert endpoint(agent) == url


@pytest.mark.parametrize("agent", ["", "http://", "host:port", "ftp://host", "host:99999"])
def test_invalid_agent_address_is_rejected(agent: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid agent address"):
        endpoint(agent)
