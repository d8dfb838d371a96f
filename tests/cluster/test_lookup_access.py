"""Tests of who may learn from an agent's HTTP port whether a prompt is cached."""

from __future__ import annotations

import json
import ssl
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.forked import run_command
from tests.cluster.queries import outer_host
from tests.unit.gossip.certificates import Authority

pytestmark = [pytest.mark.cluster]

SIZE = 4_096
LAYOUT = make_layout(SIZE)
TOKENS = {role: f"the-token-of-a-{role}-in-tests" for role in ("reader", "retainer", "operator", "drainer")}
OPEN_ROUTES = {
    "/healthz", "/readyz", "/metrics", "/v1/nodes", "/v1/status", "/v1/misses", "/v1/doctor", "/v1/drain", "/v1/cell",
}  # fmt: skip


def send(url: str, body: Any = None, context: ssl.SSLContext | None = None, **headers: str) -> tuple[int, str]:
    request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), headers)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        with opener.open(request, timeout=60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def cache_prompt(agent: AgentProcess) -> list[str]:
    """Store a prompt, look it up often enough for the dashboard, and return its hashes."""
    keys, cache = new_keys(4), agent.open(LAYOUT)
    assert all(cache.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    for _ in range(2):
        cache.match([*keys, *new_keys(1)], deadline_ms=30_000)
    eventually(lambda: json.loads(agent.http("/v1/cell")[1])["prefixes"])
    return [key.hex() for key in keys]


@pytest.fixture
def agent(cluster: Cluster, tmp_path: Path) -> AgentProcess:
    (tmp_path / "tokens").write_text("".join(f"{role} {role} {token}\n" for role, token in TOKENS.items()))
    return cluster.start(settings={"http.host": "0.0.0.0", "http.tokens": tmp_path / "tokens"})[0]


def test_no_route_reveals_a_prompt_to_another_host_without_a_token(agent: AgentProcess) -> None:
    hashes, url = cache_prompt(agent), f"http://{outer_host()}:{agent.http_port}"
    for path, methods in json.loads(send(f"{url}/openapi.json")[1])["paths"].items():
        for method in methods:
            status, text = send(url + path, {} if method == "post" else None)
            assert status == (200 if method == "get" and path in OPEN_ROUTES else 401), (method, path)
            assert not any(each[:16] in text for each in hashes), path
    assert json.loads(send(f"{url}/v1/blocks?limit=0")[1])["namespaces"][0]["count"] == 4
    assert agent.log().count("denied ") == 1


def test_lookup_needs_a_role_that_allows_it(agent: AgentProcess) -> None:
    hashes, url = cache_prompt(agent), f"http://{outer_host()}:{agent.http_port}"
    query = {"model": LAYOUT.model, "seq_hashes": hashes}
    for token, expected in zip([*TOKENS.values(), 30 * "x"], (200, 200, 200, 403, 401), strict=True):
        bearer = f"Bearer {token}"
        assert send(f"{url}/query_by_hash", query, authorization=bearer)[0] == expected
        for path in ("/v1/blocks", "/v1/cell"):
            assert (hashes[-1] in send(url + path, authorization=bearer)[1]) == (expected == 200), path
    assert send(f"{url}/v1/evict", {"everything": True}, authorization=f"Bearer {TOKENS['reader']}")[0] == 403


def test_agent_without_tokens_answers_only_direct_local_lookups(cluster: Cluster) -> None:
    [agent] = cluster.start(settings={"http.host": "0.0.0.0"})
    query = {"model": LAYOUT.model, "seq_hashes": cache_prompt(agent)}
    local = f"http://127.0.0.1:{agent.http_port}/query_by_hash"
    assert send(local, query)[0] == 200
    assert send(local, query, **{"x-forwarded-for": "192.0.2.1"})[0] == 403, "a proxy on this host"
    status, text = send(local.replace("127.0.0.1", outer_host()), query)
    assert status == 403 and "http.tokens" in text


def test_client_certificate_replaces_the_token(cluster: Cluster, tmp_path: Path) -> None:
    authority = Authority(tmp_path, "authority")
    certificate, key = authority.issue("agent")
    tls = {"http.tls_certificate": certificate, "http.tls_key": key, "http.tls_authority": authority.path}
    [agent] = cluster.start(settings={"http.host": "0.0.0.0", **tls})
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(authority.path)
    context.check_hostname = False
    context.load_cert_chain(*authority.issue("gateway"))
    assert send(f"https://{outer_host()}:{agent.http_port}/v1/blocks", None, context)[0] == 200


@pytest.mark.parametrize("command", ["lookup", "explain"])
def test_commands_send_a_token_where_they_need_one(agent: AgentProcess, tmp_path: Path, command: str) -> None:
    arguments = [command, "--model", LAYOUT.model, "--hashes", ",".join(cache_prompt(agent))]
    remote = [*arguments, "--agent", f"{outer_host()}:{agent.http_port}"]
    refused = run_command(remote, {})
    assert refused.returncode and "P2PKV_TOKEN" in refused.stderr
    assert run_command(remote, {"P2PKV_TOKEN": TOKENS["reader"]}).returncode == 0
    own = {"P2PKV_HTTP_PORT": str(agent.http_port), "P2PKV_HTTP_TOKENS": str(tmp_path / "tokens")}
    assert run_command(arguments, own | {"P2PKV_HTTP_HOST": outer_host()}).returncode == 0
    assert run_command(arguments, own | {"P2PKV_HTTP_TOKENS": str(tmp_path / "unreadable")}).returncode == 0
