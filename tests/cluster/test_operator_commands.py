"""Tests for operator CLI commands against real agents: status, drain, evict, doctor, support-bundle and top."""

from __future__ import annotations

import json
import re
import secrets
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.keyring import KEY_BYTES, Key, Keyring
from tests.cluster.agents import Cluster, eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.commands import (
    command,
    json_output,
    tokens,  # noqa: F401
)
from tests.unit.gossip.certificates import Authority

pytestmark = [pytest.mark.cluster]

SIZE = 65_536


def test_drain_and_evict_take_the_nodes_own_token(cluster: Cluster, tokens: Path) -> None:  # noqa: F811
    first, second = cluster.start(2, settings={"http.tokens": tokens})
    cluster.connected()
    keys = new_keys(20)
    assert all(first.open(make_layout(SIZE)).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    refused = command("evict", "--everything", agent=first)
    assert refused.returncode == 2 and "needs an API token" in refused.stderr
    mine = {"P2PKV_HTTP_TOKENS": str(tokens)}
    assert "20 blocks" in command("evict", "--everything", "--dry-run", agent=first, **mine).stdout
    drained = command("drain", agent=first, **mine)
    assert drained.returncode == 0 and "The drain is complete" in drained.stdout, drained
    assert second.metric("p2pkv_blocks") == 20
    assert "drained" in command("status", agent=first).stdout
    assert "accepts new blocks" in command("drain", "--undo", agent=first, **mine).stdout
    assert json_output(command("evict", "--model", f"m{SIZE}", "--json", agent=first, **mine))["blocks"] == 20
    secret = tokens.read_text().split()[2]
    remote = command("evict", "--everything", "--json", "--agent", f"127.0.0.1:{second.http_port}", P2PKV_TOKEN=secret)
    assert json_output(remote)["blocks"] == 20


def test_evict_without_matches_fails_and_lists_skipped_tenants(cluster: Cluster, tokens: Path) -> None:  # noqa: F811
    [agent] = cluster.start(settings={"http.tokens": tokens})
    keys, layout = new_keys(2), make_layout(SIZE)
    agent.open(layout)
    assert all(agent.open(layout.replace(tenant="blue")).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    prompt = ("evict", "--model", layout.model, "--hashes", " ".join(key.hex() for key in keys))
    none = command(*prompt, agent=agent, P2PKV_HTTP_TOKENS=str(tokens))
    assert none.returncode == 1 and "no matching blocks" in none.stdout and "blue" in none.stderr, none
    assert command(*prompt, "--tenant", "blue", agent=agent, P2PKV_HTTP_TOKENS=str(tokens)).returncode == 0


def test_status_and_doctor_report_hash_seed_mismatch(cluster: Cluster) -> None:
    first, second, third = cluster.start(3)
    cluster.connected()
    for agent, seed in ((first, "aa" * 16), (second, "aa" * 16), (third, "bb" * 16)):
        agent.open(make_layout(SIZE, hash_seed=seed))

    def found() -> list[Any]:
        findings = json_output(command("status", "--json", agent=first))["findings"]
        return [each for each in findings if each["name"] == "hash-seeds-differ"]

    [finding] = eventually(found, 30)
    assert third.node in finding["text"] and "PYTHONHASHSEED" in finding["todo"]
    eventually(lambda: all(each.metric("p2pkv_ready") for each in cluster.agents), why="the agents are ready")
    examined = json_output(command("doctor", "--cluster", "--json", agent=second))
    assert {row["node"] for row in examined["nodes"]} == {first.node, third.node}
    assert all(row["version"] and not row["why"] and abs(row["clock_ms"]) < 1_000 for row in examined["nodes"])
    assert [each["name"] for each in examined["findings"]] == ["hash-seeds-differ"]
    shown = command("doctor", "--cluster", agent=second)
    assert shown.returncode == 1 and "-> Start every engine with the same PYTHONHASHSEED" in shown.stdout


@pytest.mark.parametrize("way", ["get", "lookup"])
def test_status_reports_zero_hit_rate(cluster: Cluster, way: str) -> None:
    """Lookup misses must count too, because connectors read only the blocks that a lookup found."""
    [agent] = cluster.start()
    cache, buffer = agent.open(make_layout(SIZE)), bytearray(SIZE)
    for _ in range(5):
        keys = new_keys(201)
        assert not any(cache.get_into(keys, [buffer] * 201) if way == "get" else cache.match(keys).present)
    assert agent.metric('p2pkv_lookup_blocks_total{result="missing"}') == 1005 * (way == "lookup")
    found = json.loads(agent.http("/v1/status")[1])["findings"]
    assert "no-hits" in {each["name"] for each in found}


def test_doctor_reports_unreachable_node(cluster: Cluster) -> None:
    first, second = cluster.start(2, settings={"peer.silence_ms": 600, "peer.heartbeat_ms": 20})
    cluster.connected()
    second.stop_tree()
    eventually(lambda: first.metric('p2pkv_peers{state="unreachable"}') == 1)
    examined = json_output(command("doctor", "--cluster", "--json", agent=first))
    second.continue_tree()
    assert any(each["name"] == "peers-hidden" and second.node in each["text"] for each in examined["findings"])


def test_support_bundle_has_the_log_and_no_secret(cluster: Cluster, tokens: Path, tmp_path: Path) -> None:  # noqa: F811
    """Plant recognizable secrets in the agent's and the shell's settings, and check that none is in the archive."""
    keyfile.write(tmp_path / "keys", Keyring([Key(secrets.token_bytes(KEY_BYTES))]))
    certificate, key = Authority(tmp_path, "authority").issue("agent")
    files = {"http.tokens": tokens, "peer.keys": tmp_path / "keys"}
    files |= {"http.tls_certificate": certificate, "http.tls_key": key}
    [agent] = cluster.start(settings=files | {"http.adapters": "a=s3://me:marked-in-address@store/a"})
    shell = {f"P2PKV_{name.replace('.', '_').upper()}": str(path) for name, path in files.items()}
    shell |= {"AWS_SECRET_ACCESS_KEY": "marked-in-variable", "P2PKV_HTTP_ADAPTERS": "a=s3://marked-in-variable@store/a"}
    made = command("support-bundle", "--output", str(tmp_path / "b.tar.gz"), agent=agent, **shell)
    assert made.returncode == 0 and "left out" not in made.stdout, made
    assert (tmp_path / "b.tar.gz").stat().st_mode & 0o777 == 0o600
    found = unpacked(tmp_path / "b.tar.gz")
    assert {"status.json", "metrics.txt", "settings.json", "log.txt", "doctor-cluster.json"} <= found.keys()
    assert "engines at" in found["log.txt"] and str(tmp_path / "keys") in found["settings.json"]
    marked = ["marked-in", *tokens.read_text().split()[2:], *(tmp_path / "keys").read_text().split()]
    for secret in marked + Path(key).read_text().splitlines():
        assert not any(secret in text for text in found.values()), secret
    assert "[removed]@store" in found["settings.json"]
    fewer = command(
        "support-bundle", "--output", str(tmp_path / "c.tar.gz"), agent=agent, **shell, P2PKV_TOKEN="x" * 20
    )
    assert fewer.returncode == 0 and "left out: settings.json and log.txt" in fewer.stdout
    assert "[removed]@store" in unpacked(tmp_path / "c.tar.gz")["settings-of-this-shell.json"]


def unpacked(path: Path) -> dict[str, str]:
    """Return the contents of an archive's files by name."""
    with tarfile.open(path) as archive:
        return {
            member.name.partition("/")[2]: archive.extractfile(member).read().decode()  # type: ignore[union-attr]
            for member in archive
        }


@pytest.mark.long
def test_top_shows_transfers_when_piped(cluster: Cluster) -> None:
    owner, reader = cluster.start(2)
    cluster.connected()
    stored, cache = owner.open(make_layout(SIZE)), reader.open(make_layout(SIZE))
    over = threading.Event()

    def pull() -> None:
        while not over.wait(0.05):
            keys = new_keys(4)
            assert all(stored.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
            visible(cache, keys)
            assert all(cache.get_into(keys, [bytearray(SIZE) for _ in keys], deadline_ms=10_000))

    with ThreadPoolExecutor(1) as pool:
        pulling = pool.submit(pull)
        try:
            shown = command("top", "--count", "6", "--interval", "2", agent=reader).stdout
        finally:
            over.set()
        pulling.result()
    assert "\x1b" not in shown and shown.count("2 of 2 nodes") == 6
    assert re.search(rf"{reader.node[:6]} <- \S+ {owner.node[:6]}  [\d.]+ [kM]?B/s", shown), shown


def test_commands_give_hint_when_http_is_unavailable(cluster: Cluster) -> None:
    off = command("status", P2PKV_HTTP_ENABLED="false")
    assert off.returncode == 2 and "http.enabled" in off.stderr
    gone = command("status", P2PKV_HTTP_PORT="9")
    assert gone.returncode == 2 and "p2pkv doctor" in gone.stderr
