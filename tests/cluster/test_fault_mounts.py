"""The event loop makes no file system calls after startup, and a hung mount neither stalls an agent nor keeps it up."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import ssl
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from p2pkv.errors import DeadlineExceeded
from p2pkv.gossip.auth import keyfile
from p2pkv.index.hashing import VllmHasher
from tests.cluster import file_calls
from tests.cluster.admin_api import OPERATOR
from tests.cluster.agents import READY_S, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask
from tests.unit.gossip.auth.key_files import BOTH, ONE
from tests.unit.gossip.certificates import Authority

pytestmark = [pytest.mark.cluster]

SIZE = 65_536
LAYOUT = make_layout(SIZE, model="m", hash_algo="sha256", hash_seed=VllmHasher("sha256", "7").none_hash.hex())
PROMPT = {"model": "m", "token_ids": list(range(64))}
BODIES = {
    "/query_by_hash": {"model": "m", "seq_hashes": [1]},
    "/score_completions": {"model": "m", "prompt": "w"},
    "/v1/drain": {"undo": True},
    "/v1/evict": {"model": "m", "cell": True},
    "/v1/lookup": {"namespace": f"{LAYOUT.namespace:016x}", "hashes": ["00" * 32]},
    "/v1/record": {},
    "/v1/release": {"lease_id": "a"},
}


class Host:
    """An agent that uses every kind of file, all in the cluster's directory, and runs under ``file_calls``."""

    def __init__(self, cluster: Cluster, control: Path) -> None:
        self.cluster, self.control, self.files = cluster, control, cluster.directory
        self.authority = Authority(self.files, "authority")
        certificate, key = self.authority.issue("node")
        keyfile.write(self.files / "keys", ONE)
        (self.files / "tokens").write_text(f"operator alice {OPERATOR}\n")
        (self.files / "config").write_text("log: {level: info}\n")
        self.cell = {
            "peer.keys": self.files / "keys",
            "peer.tls_certificate": certificate,
            "peer.tls_key": key,
            "peer.tls_authority": self.authority.path,
        }
        self.settings = self.cell | {
            "http.tokens": self.files / "tokens",
            "http.tls_certificate": certificate,
            "http.tls_key": key,
            "state_dir": self.files / "state",
            "disk.path": self.files / "disk",
            "disk.capacity": "64MiB",
            "shared.url": self.files / "shared",
        }
        for tier in ("disk", "shared"):
            self.settings |= {f"{tier}.write": "all", f"{tier}.stop_s": 0}

    def launch(self, **options):
        program = ["-P", file_calls.__file__, str(self.control), "agent", "--config", str(self.files / "config")]
        self.agent = self.cluster.launch(capacity="16MiB", program=program, settings=self.settings, **options)
        return self.agent

    def hang(self, name: str = "") -> None:
        (self.control / "hang").write_text(str(self.files / name))

    def https(self, path: str, body: object = None) -> tuple[int, str]:
        context = ssl.create_default_context(cafile=self.authority.path)
        context.check_hostname, context.verify_flags = False, ssl.VERIFY_DEFAULT
        connection = HTTPSConnection("127.0.0.1", self.agent.http_port, timeout=30, context=context)
        headers = {"authorization": f"Bearer {OPERATOR}", "content-type": "application/json"}
        try:
            connection.request(*(("GET", path) if body is None else ("POST", path, json.dumps(body))), headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def wait_for_log(self, *texts: str) -> None:
        for text in texts:
            eventually(lambda text=text: text in self.agent.log_path.read_text(), 30, why=text)


@pytest.fixture
def host(cluster, tmp_path):
    return Host(cluster, tmp_path)


def stored(cache, count=20):
    keys = new_keys(count)
    assert all(cache.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    return keys


def read(cache, keys):
    visible(cache, keys)
    eventually(lambda: all(cache.get_into(keys, [bytearray(SIZE) for _ in keys], deadline_ms=30_000)), 30)


def test_agent_makes_no_file_system_call_on_its_loop(host, cluster):
    tokenizers = pytest.importorskip("tokenizers")
    tokenizers.Tokenizer(tokenizers.models.WordLevel({"w": 0}, unk_token="w")).save(str(host.files / "tokenizer.json"))
    host.settings |= {"http.tokenizers": f"m={host.files}", "events.publish": f"ipc://{host.files}/events"}
    agent = host.launch(keeper=True).ready()
    (audit := host.control / "audit").touch()

    [peer] = cluster.start(seeds=(agent.address,), settings=host.cell)
    here, there = agent.open(LAYOUT), peer.open(LAYOUT)
    read(here, stored(there))
    read(there, keys := stored(here))
    here.release(here.retain(keys).lease_id)
    for _ in range(20):  # more than the arena holds
        stored(here)
    read(here, keys)
    here.delete(keys[:5], deadline_ms=30_000)
    there.delete(keys[5:], deadline_ms=30_000)

    for path, methods in json.loads(host.https("/openapi.json")[1])["paths"].items():
        if "get" in methods:
            host.https(path)
        if "post" in methods:
            status, text = host.https(path, BODIES.get(path, PROMPT))
            assert status == 200, (path, text)
            host.https(path, {"model": 1, "modle": 1})
    for path in ("/", "/metrics", "/healthz", "/readyz", "/missing"):
        host.https(path)
    stored(here)
    assert host.https("/v1/drain", {})[0] == 200

    keyfile.write(host.files / "keys", BOTH)
    host.authority.issue("node")
    (host.files / "tokens").write_text(f"operator bob {OPERATOR}\n")
    (host.files / "config").write_text("log: {format: json}\n")
    agent.signal(signal.SIGHUP)
    host.wait_for_log("configuration reloaded")
    os.unlink(agent.socket)
    agent.keeper.kill()
    agent.keeper.launch()
    peer.terminate()
    host.wait_for_log("reloaded the cell keys", "bob (operator)", "has been recreated", "keeps the memory tier again")
    assert host.https("/v1/status")[0] == 200
    assert not (calls := audit.read_text()), calls


def test_router_makes_no_file_system_call_on_its_loop(host, cluster):
    [agent] = cluster.start(settings=host.cell)
    stored(agent.open(LAYOUT))
    (key := host.files / "api-key").write_text("wrong")
    settings = [f"{name}={value}" for name, value in host.cell.items()]
    settings += [f"peer.seeds={agent.address}", f"router.api_key_file={key}"]
    with Engine("a") as engine:
        engine.key = "right"
        with RouterProcess([engine.address], *settings, program=["-P", file_calls.__file__, host.control]) as router:
            (audit := host.control / "audit").touch()
            key.write_text("right")
            eventually(lambda: ("/metrics", "Bearer right") in engine.authorizations, 30)
            host.hang()
            eventually(lambda: b"api-key does not respond" in agent.http("/v1/status")[1], 30)
            for prompt, stream in (("w", False), (PROMPT["token_ids"], True)):
                body = {"model": "m", "prompt": prompt, "stream": stream, "max_tokens": 2}
                assert ask(f"{router.url}/v1/completions", body, {"authorization": "Bearer right"})[0] == 200
            assert ask(f"{router.url}/metrics")[0] == 200
            assert not (calls := audit.read_text()), calls
            assert router.end(signal.SIGINT) == 0


def test_agent_serves_recovers_and_stops_while_all_its_files_hang(host, cluster):
    agent = host.launch().ready()
    keys = stored(cache := agent.open(LAYOUT))
    host.hang()  # including the log
    agent.signal(signal.SIGHUP)
    [peer] = cluster.start(seeds=(agent.address,), settings=host.cell)
    eventually(lambda: "file_reload_failures" in host.https("/metrics")[1], 30)
    assert [host.https(path)[0] for path in ("/healthz", "/v1/retention")] == [200, 200]
    assert "file-not-reloaded" in host.https("/v1/status")[1]
    read(cache, keys)
    read(peer.open(LAYOUT), stored(cache))

    keyfile.write(host.files / "keys", BOTH)
    (host.control / "hang").unlink()
    host.wait_for_log("keys does not respond", "reloaded the cell keys", "configuration reloaded")
    host.hang()
    assert agent.terminate() == 0


def test_deletes_on_a_hung_tier_leave_threads_for_other_work(host):
    cache = host.launch().ready().open(LAYOUT)
    host.hang("shared")
    for _ in range(40):  # the default executor has at most 32 threads
        with contextlib.suppress(DeadlineExceeded):
            cache.delete(new_keys(1), deadline_ms=10)
    assert host.https("/v1/retain", PROMPT)[0] == 200


@pytest.mark.parametrize("name", ["config", "state/identity.json.new"])
def test_sigterm_ends_a_startup_that_hangs(host, name):
    host.hang(name)
    agent = host.launch()
    eventually((host.control / "blocked").exists, READY_S)
    assert agent.terminate() == 0
