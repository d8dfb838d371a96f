"""Measures what the router adds to each turn of a chat: ``python -m tests.router.latency [TOKENIZER_JSON]``.

Two real agents hold the chats' blocks. The engines are stand-ins that answer at once. With a tokenizer file, they
tokenize as a real engine would; otherwise every four characters are a token.
"""

from __future__ import annotations

import ctypes
import functools
import http.client
import json
import sys
import threading
import time
from array import array
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from statistics import median

from tokenizers import Tokenizer

import p2pkv
from p2pkv.client import Cache
from p2pkv.index.vllm_hashes import VllmHasher
from tests.cluster.agents import Cluster, make_layout, visible
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess

PROMPT_TOKENS = (2_000, 20_000, 100_000)
TURNS = 20
MESSAGES = 200
PAUSE_S = 0.1
HASHER = VllmHasher("sha256")
LAYOUT = make_layout(4_096, model="m", block_tokens=64, hash_algo="sha256", hash_seed=HASHER.none_hash.hex())

Encode = Callable[[str], list[int]]


class Engine(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def __init__(self, encode: Encode, *arguments: object) -> None:
        self.encode = encode
        super().__init__(*arguments)

    def do_GET(self) -> None:
        models = self.path == "/v1/models"
        self.answer('{"data": [{"id": "m"}]}' if models else "vllm:num_requests_waiting{} 0\n")

    def do_POST(self) -> None:
        body = b"".join(self.parts())
        renders = self.path.endswith("/render")
        self.answer(json.dumps({"token_ids": self.encode(render(json.loads(body)["messages"]))}) if renders else "{}")

    def parts(self) -> Iterator[bytes]:
        if "content-length" in self.headers:
            yield self.rfile.read(int(self.headers["content-length"]))
            return
        while chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]:
            yield chunk

    def answer(self, text: str) -> None:
        self.wfile.write(f"HTTP/1.1 200 OK\r\ncontent-length: {len(text)}\r\n\r\n{text}".encode())


def render(messages: list[dict[str, str]]) -> str:
    return "".join(each["content"] for each in messages)


def cpu_ms(pid: int) -> float:
    clock = ctypes.c_int()
    assert ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)) == 0
    return time.clock_gettime(clock.value) * 1e3


def ask_ms(connection: http.client.HTTPConnection, body: bytes) -> tuple[float, str]:
    began = time.perf_counter()
    connection.request("POST", "/v1/chat/completions", body, {"content-type": "application/json"})
    response = connection.getresponse()
    assert response.read() and response.status == 200
    return (time.perf_counter() - began) * 1e3, response.getheader("x-p2pkv-why", "")


def play(messages: list[dict[str, str]], urls: tuple[str, str], pid: int, salt: str) -> str:
    """Send each turn with and without the router, and describe the difference."""
    routed, direct = (http.client.HTTPConnection(url.removeprefix("http://")) for url in urls)
    added, cpu = [], []
    for end in range(MESSAGES + 1, len(messages), 2):
        body = json.dumps({"model": "m", "messages": messages[:end], "cache_salt": salt}).encode()
        before = cpu_ms(pid)
        routed_ms, why = ask_ms(routed, body)
        assert not why.startswith("local=0 "), why
        time.sleep(PAUSE_S)
        cpu.append(cpu_ms(pid) - before)
        added.append(routed_ms - ask_ms(direct, body)[0])
    routed.close()
    direct.close()
    return f"first turn +{added[0]:.0f} ms, later +{median(added[1:]):.1f} ms, {median(cpu[1:]):.1f} ms of CPU time"


def store(caches: list[Cache], tokens: list[int], salt: str) -> None:
    keys = HASHER.block_hashes(tokens, LAYOUT.block_tokens, cache_salt=salt)
    assert all(caches[0].put(keys, len(keys) * [bytes(LAYOUT.block_bytes)], deadline_ms=30_000))
    visible(caches[1], keys)


def main() -> None:
    tokenizer = Tokenizer.from_file(sys.argv[1]).compile() if sys.argv[1:] else None

    def encode(text: str) -> list[int]:
        if tokenizer is None:
            return array("H", text.encode()[: len(text) // 4 * 4])[::2].tolist()
        return tokenizer.encode_batch([text])[0].ids

    source = "".join(path.read_text() for path in sorted(Path(p2pkv.__file__).parent.rglob("*.py")))
    token_chars = 400_000 / len(encode(source[:400_000]))
    servers = [ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Engine, encode)) for _ in range(2)]
    for server in servers:
        threading.Thread(target=server.serve_forever, daemon=True).start()
    engines = [f"127.0.0.1:{each.server_port}" for each in servers]
    with Cluster() as cluster:
        agents = cluster.start(2)
        caches = [each.open(LAYOUT) for each in agents]
        endpoints = [f"{engine}={agent.node}" for engine, agent in zip(engines, agents, strict=True)]
        with (
            RouterProcess(endpoints, f"peer.seeds={agents[0].address}", "router.ext_proc=127.0.0.1:0") as router,
            EnvoyProcess([router.ext_proc], engines) as envoy,
        ):
            for tokens in PROMPT_TOKENS:
                size = int(tokens * token_chars / MESSAGES)
                messages = [
                    {"role": ("user", "assistant")[at % 2], "content": source[at * size : (at + 1) * size]}
                    for at in range(MESSAGES + 2 * TURNS)
                ]
                for mode, urls in {"proxy": (router.url, engines[0]), "picker": (envoy.url, envoy.plain)}.items():
                    store(caches, encode(render(messages)), mode)
                    print(f"{tokens:,} tokens, {mode}: {play(messages, urls, router.process.pid, mode)}")


if __name__ == "__main__":
    main()
