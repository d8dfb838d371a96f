"""Tests for the admin HTTP API: authentication, and the effects of evict and drain on blocks, engines and peers."""

from __future__ import annotations

import json
import ssl
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.cluster.admin_api import (
    DRAINER,
    LAYOUT,
    OPERATOR,
    SIZE,
    ask,
    drained,
    settings,  # noqa: F401
)
from tests.cluster.agents import Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.forked import run_command
from tests.unit.gossip.certificates import Authority

pytestmark = [pytest.mark.cluster]


def test_admin_requests_need_a_valid_token(cluster: Cluster, settings: dict[str, object]) -> None:  # noqa: F811
    [agent] = cluster.start(settings=settings)
    [closed] = cluster.start()
    keys = new_keys(4)
    assert all(agent.open(LAYOUT).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    for token in ("", "wrong-wrong-wrong-wrong", OPERATOR[:-1]):
        assert ask(agent, "/v1/evict", token, everything=True)[0] == 401
        assert ask(agent, "/v1/drain", token)[0] == 401
    assert ask(agent, "/v1/evict", DRAINER, everything=True)[0] == 403
    status, reply = ask(closed, "/v1/drain", OPERATOR)
    assert status == 403 and "http.tokens" in reply["hint"]
    assert json.loads(agent.http("/v1/drain")[1])["state"] == "no"
    assert agent.metric("p2pkv_blocks") == 4 and agent.http("/readyz")[0] == 200
    assert agent.log().count("denied POST /v1/") == 1, "logged at most once a minute"
    assert OPERATOR not in agent.log() and "wrong-wrong" not in agent.log()


def test_evict_dry_run_and_selectors(cluster: Cluster, settings: dict[str, object]) -> None:  # noqa: F811
    [agent] = cluster.start(settings=settings)
    other = make_layout(4_096)
    keys, others = new_keys(600), new_keys(5)
    cache, second = agent.open(LAYOUT), agent.open(other)
    assert all(cache.put(keys, blocks_of(keys, SIZE))) and all(second.put(others, blocks_of(others, 4_096)))
    hashes = [key.hex() for key in keys[:300]]
    eventually(lambda: cache.match(keys).local == 600)
    prompt = {"model": LAYOUT.model, "hashes": hashes}
    status, reply = ask(agent, "/v1/evict", OPERATOR, dry_run=True, **prompt)
    assert (status, reply["blocks"], reply["bytes"]) == (200, 300, 300 * SIZE)
    assert agent.metric("p2pkv_blocks") == 605
    assert ask(agent, "/v1/evict", OPERATOR, **prompt)[1]["blocks"] == 300
    assert cache.match(keys[300:]).local == 300 and cache.match(keys).local == 0
    for wrong in (
        {},
        {"everything": True, "model": "m"},
        {"hashes": hashes},
        {"everything": True, "namespace": "0" * 16},
    ):
        assert ask(agent, "/v1/evict", OPERATOR, **wrong)[0] == 400
    assert ask(agent, "/v1/evict", OPERATOR, everything=True, dryrun=True)[0] == 422, "reject a misspelled dry_run"
    assert agent.metric("p2pkv_blocks") == 305
    assert ask(agent, "/v1/evict", OPERATOR, namespace=f"{other.namespace:016x}")[1]["blocks"] == 5
    assert ask(agent, "/v1/evict", OPERATOR, model=LAYOUT.model, dry_run=True)[1]["blocks"] == 300
    assert ask(agent, "/v1/evict", OPERATOR, everything=True)[1]["blocks"] == 300
    assert agent.metric("p2pkv_blocks") == 0


def test_evict_rejects_selectors_that_match_no_cache(cluster: Cluster, settings: dict[str, object]) -> None:  # noqa: F811
    [agent] = cluster.start(settings=settings)
    keys, model = new_keys(3), LAYOUT.model
    assert all(agent.open(LAYOUT.replace(tenant="blue")).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    hashes = [key.hex() for key in keys]
    for expected, request in {
        model: {"model": "mistyped"},
        "blue": {"model": model, "tenant_id": "red"},
        "'default'": {"model": model, "tenant_id": ""},
        "adapter or salt": {"model": model, "cache_salt": ""},
        "this tenant": {"model": model, "hashes": hashes},
        "token_ids or hashes": {"model": model, "lora_name": "retrained"},
        "missing or ambiguous": {"model": model, "lora_path": "/adapters/retrained"},
        "/v1/blocks": {"namespace": "0" * 16},
    }.items():
        status, reply = ask(agent, "/v1/evict", OPERATOR, **request)
        assert status == 400 and expected in reply["error"] + reply["hint"], reply
    assert agent.metric("p2pkv_blocks") == 3
    assert ask(agent, "/v1/evict", OPERATOR, model=model, tenant_id="blue", hashes=hashes)[1]["blocks"] == 3


def test_prompt_is_evicted_from_the_caches_of_all_ranks(cluster: Cluster, settings: dict[str, object]) -> None:  # noqa: F811
    [agent] = cluster.start(settings=settings)
    keys = new_keys(3)
    for rank in range(2):
        cache = agent.open(LAYOUT.replace(rank=rank, world=2))
        assert all(cache.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
        eventually(lambda cache=cache: cache.match(keys).local == 3)  # type: ignore[misc]
    evicted = ask(agent, "/v1/evict", OPERATOR, model=LAYOUT.model, hashes=[key.hex() for key in keys])[1]
    assert evicted["blocks"] == 6 and agent.metric("p2pkv_blocks") == 0


def test_drain_hands_over_unique_blocks_hottest_first(cluster: Cluster, settings: dict[str, object]) -> None:  # noqa: F811
    leaving, first, second = cluster.start(3, settings=settings)
    cluster.connected()
    keys = new_keys(400)
    cache = leaving.open(LAYOUT)
    assert all(cache.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    theirs = first.open(LAYOUT)
    old = new_keys(950)  # the first peer is full
    assert all(theirs.put(old, blocks_of(old, SIZE), deadline_ms=30_000))
    shared = keys[:10]
    visible(theirs, keys)
    assert all(theirs.get_into(shared, [bytearray(SIZE) for _ in shared], deadline_ms=10_000))
    hot = keys[100:150]
    assert all(cache.get_into(hot, [bytearray(SIZE) for _ in hot], deadline_ms=30_000))

    assert ask(leaving, "/v1/drain", DRAINER, top_bytes=200 * SIZE)[0] == 200
    reply = drained(leaving)
    assert reply["came"] == reply["asked"] == 200, reply
    assert json.loads(leaving.http("/readyz")[1]) == {"state": "draining"}
    more = new_keys(1)
    assert cache.put(more, blocks_of(more, SIZE)) == [False], "a draining agent rejects new blocks"
    assert all(cache.get_into(keys, [bytearray(SIZE) for _ in keys], deadline_ms=30_000)), (
        "a draining agent still serves reads"
    )
    leaving.terminate()
    buffers = [bytearray(SIZE) for _ in hot]
    assert all(second.open(LAYOUT).get_into(hot, buffers, deadline_ms=10_000))
    assert buffers == [block_of(key, SIZE) for key in hot]


def test_drain_completes_without_peers_and_can_be_undone(cluster: Cluster, settings: dict[str, object]) -> None:  # noqa: F811
    [agent] = cluster.start(settings=settings)
    keys = new_keys(2)
    cache = agent.open(LAYOUT)
    assert all(cache.put(keys[:1], blocks_of(keys[:1], SIZE), deadline_ms=30_000))
    ask(agent, "/v1/drain", OPERATOR)
    assert drained(agent)["refused"] == 1
    assert ask(agent, "/v1/drain", OPERATOR, undo=True)[1]["state"] == "no"
    assert agent.http("/readyz")[0] == 200
    assert all(cache.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))


def test_sigterm_hands_over_blocks_when_configured(cluster: Cluster) -> None:
    # The handover request reaches the peer before the gossip update about these blocks.
    leaving, other = cluster.start(2, settings={"peer.hand_over_s": 20, "peer.hold_ms": 500})
    cluster.connected()
    keys = new_keys(50)
    assert all(leaving.open(LAYOUT).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    assert leaving.terminate() == 0
    assert other.metric("p2pkv_blocks") == 50
    assert other.terminate() == 0, "exits immediately when no peer is left"


def test_https_requires_client_certificate_except_for_probes(cluster: Cluster, tmp_path: Path) -> None:
    authority, untrusted = Authority(tmp_path, "authority"), Authority(tmp_path, "stranger")
    certificate, key = authority.issue("agent")
    [agent] = cluster.start(
        settings={"http.tls_certificate": certificate, "http.tls_key": key, "http.tls_authority": authority.path}
    )

    def status(path: str, trusted: Authority, *shown: str) -> int:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(trusted.path)
        context.check_hostname = False
        if shown:
            context.load_cert_chain(*shown)
        try:
            return int(urllib.request.urlopen(f"https://127.0.0.1:{agent.http_port}{path}", context=context).status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code
        except OSError:
            return 0

    known, unknown = authority.issue("alice"), untrusted.issue("mallory")
    assert status("/v1/nodes", authority, *known) == 200
    assert status("/v1/nodes", authority) == 403 and status("/healthz", authority) == 200
    assert status("/v1/nodes", authority, *unknown) == 0, "the handshake fails"
    own = {"PORT": agent.http_port, "TLS_CERTIFICATE": certificate, "TLS_KEY": key, "TLS_AUTHORITY": authority.path}
    shown = run_command(["status"], {f"P2PKV_HTTP_{name}": str(value) for name, value in own.items()})
    assert shown.returncode == 0, shown.stderr
    # Replace the certificate, key and CA while the agent runs.
    new = Authority(tmp_path, "new")
    for old, made in zip((certificate, key), new.issue("renewed"), strict=True):
        Path(old).write_bytes(Path(made).read_bytes())
    authority.path.write_bytes(new.path.read_bytes())
    bob = new.issue("bob")
    eventually(lambda: status("/v1/nodes", new, *bob) == 200)
    assert status("/v1/nodes", new, *known) == 0
