"""Stand-ins for an engine's HTTP server, whose faults a test can set. Responses name the engine that gave them."""

from __future__ import annotations

import contextlib
import json
import select
import socket
import threading
import time
import uuid
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

TOKEN_S = 0.02
ORIGIN = "https://chat.example"
"""The origin that the fake engines allow in CORS responses."""


def tokens_of(body: dict[str, Any]) -> list[int]:
    """Return a prompt of token IDs as it is, and otherwise one token for every four characters."""
    prompt = body.get("prompt")
    if isinstance(prompt, list) and all(isinstance(each, int) for each in prompt):
        return prompt  # with another length in the usage, the router would stop using the index
    text = str(body.get("prompt") or body.get("messages") or body.get("input") or "").encode(errors="replace")
    return [sum(text[at : at + 4]) for at in range(0, len(text), 4)]


def has_hung_up(connection: socket.socket) -> bool:
    """Wait briefly for the client to close a connection. ``select`` would fail on descriptors above 1,023."""
    readable = select.poll()
    readable.register(connection, select.POLLIN)
    return bool(readable.poll(10))


class Engine:
    """A fake engine with an HTTP server in a thread. Use it as a context manager."""

    def __init__(self, name: str, port: int = 0) -> None:
        self.name = name
        self.waiting: int
        self.status: int
        self.holds: bool
        """If set, the engine never responds, and counts the clients that disconnect."""
        self.hung_up = 0
        self.root = ""
        """The path of the base model, if it is not its name."""
        self.dead: bool
        """If set, the engine accepts connections and drops them."""
        self.answers_probes = threading.Event()
        """While this event is cleared, the engine does not answer probes."""
        self.prefilled = threading.Event()
        """While this event is cleared, streams pause after their headers."""
        self.asked: list[dict[str, Any]] = []
        self.reset()
        engine = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True  # headers and body are two packets

            def parse_request(self) -> bool:
                if engine.dead:
                    self.connection.shutdown(socket.SHUT_RDWR)
                    self.close_connection = True
                if engine.dead or not super().parse_request():
                    return False
                if "authorization" in self.headers:
                    engine.authorizations.add((self.path, self.headers["authorization"]))
                return True

            def end_headers(self) -> None:
                if "x-echo" in self.headers:
                    self.send_header("x-echo", self.headers["x-echo"])
                super().end_headers()

            def do_GET(self) -> None:
                engine.answers_probes.wait(30)
                if self.path in engine.raw_responses:
                    self.answer(engine.raw_responses[self.path])
                elif self.path == "/v1/models":
                    common = {"owned_by": engine.kind, "max_model_len": engine.context_tokens}
                    base, *adapters = engine.models
                    listed = [
                        {"id": base, "root": engine.root or base} | common,
                        *({"id": each, "parent": base} for each in adapters),
                    ]
                    self.answer_guarded({"data": listed})
                elif self.path.startswith("/v1/responses/"):
                    self.answer_guarded({"by": engine.name}, 200 if self.path.split("/")[3] in engine.stored else 404)
                elif self.headers["upgrade"] == "websocket":
                    self.wfile.write(
                        b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"
                    )
                    while line := self.rfile.readline():  # an echo, without WebSocket's framing
                        self.wfile.write(line)
                elif self.path == "/is_paused":
                    if engine.paused is None or engine.kind == "sglang":
                        self.answer_guarded({"detail": "Not Found"}, 404)
                    elif engine.stopping:
                        self.answer_guarded({"error": "Failed to fetch pause status: Server shutting down"}, 500)
                    else:
                        self.answer_guarded({"is_paused": engine.paused})
                elif self.path == "/ready" and engine.kind == "sglang":
                    self.answer(b"", 503 if engine.paused or engine.stopping else 200)
                elif self.path == "/ping" and engine.kind == "sglang":
                    self.answer_guarded({}, 503 if engine.stopping else 200)
                elif self.path == "/moved/":
                    self.answer(b"", 307, location=f"http://{self.headers['host']}/moved")
                elif self.path != "/metrics":
                    self.answer_guarded({"by": engine.name, "method": self.command, "path": self.path})
                elif engine.metrics is None:
                    self.answer(b"", 404)
                else:
                    self.answer(f"vllm:num_requests_waiting{{}} {engine.waiting}\n{engine.metrics}\n".encode())

            do_DELETE = do_GET

            def do_OPTIONS(self) -> None:
                allowed = self.headers["origin"] == ORIGIN and "access-control-request-method" in self.headers
                self.send_response(200 if allowed else 400)
                if allowed:
                    self.send_header("Access-Control-Allow-Origin", ORIGIN)
                    self.send_header("Access-Control-Allow-Headers", self.headers["access-control-request-headers"])
                self.send_header("content-length", "0")
                self.end_headers()

            def answer_guarded(self, body: object, status: int = 200) -> None:
                let_in = not engine.key or self.headers["authorization"] == f"Bearer {engine.key}"
                self.answer(json.dumps(body if let_in else {}).encode(), status if let_in else 401)

            def do_POST(self) -> None:
                data = b"".join(self.parts())
                if self.path.endswith("/abort_requests"):
                    self.answer_guarded({}, 400 if engine.has_abort_route else 403)
                    return
                try:
                    body = {"prompt": data} if "/audio/" in self.path else dict(json.loads(data))
                except (ValueError, TypeError, RecursionError):
                    self.answer_guarded({"by": engine.name, "error": "bad JSON"}, 400)
                    return
                if self.path.endswith("/render"):
                    self.answer(b"{}", 403)
                    return
                if engine.kind == "vllm" and body.get("model", "m") not in engine.models + engine.loads_on_demand:
                    self.answer_guarded({"by": engine.name, "error": "no such model"}, 404)
                    return
                if self.path == "/tokenize":
                    engine.tokenized.append(body)
                    self.answer(json.dumps({"tokens": tokens_of(body)}).encode(), 200 if engine.tokenizes else 404)
                    return
                engine.asked.append(body)
                engine.headers = self.headers
                if (rank := self.headers["x-data-parallel-rank"]) in engine.lacks_ranks:
                    error = {"error": {"message": engine.rank_error.format(rank), "code": 400}}
                    if body.get("stream") and engine.refuses_in_stream:
                        self.send_response(200)
                        self.send_header("content-type", "text/event-stream")
                        self.end_headers()
                        self.wfile.write(f"data: {json.dumps(error)}\n\ndata: [DONE]\n\n".encode())
                        self.close_connection = True
                    else:
                        self.answer_guarded(error, 400)
                    return
                if engine.refused_field in body:
                    self.answer_guarded({"error": {"message": "unknown field"}}, 400)
                    return
                if len(engine.asked) <= engine.drops:
                    self.close_connection = True
                    return
                if engine.holds:
                    if not self.rfile.read(1):  # other requests change the count during this wait
                        engine.hung_up += 1
                    self.close_connection = True
                    return
                if (peer := engine.needs_room_of) and not self.wait_for_room(peer, body):
                    self.close_connection = True
                    return
                resumes = self.path in ("/resume", "/wake_up", "/continue_generation")
                announces_at_once = self.path == "/v1/responses" and engine.stream_events
                if engine.recorded is not None:
                    self.replay(*engine.recorded)
                elif resumes or announces_at_once or self.wait_for_resume():
                    self.generate(body)

            def wait_for_resume(self) -> bool:
                """Queue the request while the engine is paused. Return False if the router hangs up."""
                while engine.paused:
                    if has_hung_up(self.connection):
                        self.close_connection = True
                        return False
                return True

            def replay(self, status: int, body: str) -> None:
                content_type = "application/json" if body.startswith("{") else "text/event-stream; charset=utf-8"
                self.answer(body.encode(), status, **{"content-type": content_type})

            def wait_for_room(self, prefiller: Engine, body: dict[str, Any]) -> bool:
                """Wait until the prefiller has the same request, as an SGLang decoder does, or the router hangs up."""
                while body not in prefiller.asked:
                    if has_hung_up(self.connection):
                        return False
                return True

            def generate(self, body: dict[str, Any]) -> None:
                result = {"by": engine.name, "got": len(body.get("prompt", ""))}
                tokens = len(tokens_of(body)) + engine.template_tokens
                earlier = self.path.split("/")[3] if self.path.endswith("/cancel") else body.get("previous_response_id")
                handshake = body.get("kv_transfer_params") or {}
                if handshake.get("do_remote_decode") and engine.offers:
                    result["kv_transfer_params"] = {"do_remote_prefill": True, "remote_block_ids": [[1]]}
                if handshake.get("do_remote_prefill") and not engine.loads:
                    self.answer_guarded(result, 500)
                elif earlier and earlier not in engine.stored:
                    self.answer_guarded(result, 404)
                elif engine.context_tokens and tokens + body.get("max_tokens", 0) > engine.context_tokens:
                    self.answer_guarded(result, 400)
                elif body.get("stream"):
                    self.stream(int(body.get("max_tokens", 1)))
                elif self.path == "/v1/responses":
                    engine.stored.append(f"resp_{uuid.uuid4().hex}")
                    self.answer_guarded({"id": engine.stored[-1], **result})
                else:
                    self.answer_guarded(result | {"usage": {"prompt_tokens": tokens} | engine.usage}, engine.status)

            def parts(self) -> Iterator[bytes]:
                if "transfer-encoding" not in self.headers:
                    yield self.rfile.read(int(self.headers.get("content-length", 0)))
                    return
                while length := int(self.rfile.readline(), 16):
                    yield self.rfile.read(length)
                    self.rfile.readline()
                self.rfile.readline()

            def stream(self, tokens: int) -> None:
                """Stream one token in each step."""
                self.send_response(200)
                self.send_header("content-type", "text/event-stream")
                self.send_header("transfer-encoding", "chunked")
                self.end_headers()
                engine.prefilled.wait(60)
                if engine.stream_events == []:
                    self.close_connection = True
                    return
                for line in engine.stream_events or [*(f"data: {i}" for i in range(tokens)), "data: [DONE]"]:
                    time.sleep(engine.step_s)
                    for at, part in enumerate(f"{line}\n\n".split("\0")):
                        if at:
                            time.sleep(TOKEN_S)
                        self.wfile.write(f"{len(part):x}\r\n{part}\r\n".encode())
                    while engine.paused and not engine.stopping:
                        if has_hung_up(self.connection):
                            return
                    if engine.breaks_streams:
                        self.close_connection = True
                        return
                self.wfile.write(b"0\r\n\r\n")

            def answer(self, data: bytes, status: int = 200, **headers: str) -> None:
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.send_header("content-length", str(len(data)))
                self.end_headers()
                with contextlib.suppress(BrokenPipeError):  # the client has disconnected
                    self.wfile.write(data)

            def log_message(self, *_: object) -> None: ...

        self._server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
        self._server.handle_error = lambda *_: None  # the router hangs up on responses that it does not use
        self.address = f"127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.01})

    def reset(self) -> None:
        """Make the engine idle and healthy."""
        self.waiting, self.status, self.dead, self.holds, self.hung_up = 0, 200, False, False, 0
        self.paused: bool | None = None
        """Whether the engine queues its requests, or None for a vLLM without the route ``/pause``."""
        self.stopping = False
        self.step_s = TOKEN_S
        self.recorded: tuple[int, str] | None = None
        """The status and body of a real engine's response, which answers every inference request."""
        self.raw_responses: dict[str, bytes] = {}
        """Bodies that replace the usual responses to GET requests, by path."""
        self.drops = 0
        """The number of upcoming requests whose connection the engine closes."""
        self.answers_probes.set()
        self.asked.clear()
        self.models, self.key = ["m"], ""
        self.authorizations: set[tuple[str, str]] = set()
        """The path and the ``Authorization`` header, decoded as Latin-1, of each request that had one."""
        self.metrics: str | None = ""
        """Extra lines for ``/metrics``, or None if the engine has no metrics."""
        self.tokenized: list[dict[str, Any]] = []
        self.kind, self.tokenizes = "vllm", True
        self.context_tokens: int | None = None
        self.template_tokens = 0
        """The number of tokens that inference adds to a prompt and ``/tokenize`` does not."""
        self.loads_on_demand: list[str] = []
        self.usage: dict[str, Any] = {}
        """Further fields of an unstreamed response's usage."""
        self.stored: list[str] = []
        self.lacks_ranks: set[str] = set()
        self.rank_error = "data_parallel_rank {} is out of range"
        self.refuses_in_stream = False
        self.refused_field: str | None = None
        self.offers = self.loads = True
        """Whether the engine offers blocks as a NIXL prefiller, and whether it loads them as a decoder."""
        self.needs_room_of: Engine | None = None
        self.headers: Any = None
        """The headers of the latest inference request."""
        self.stream_events: list[str] | None = None
        """Events that streams send instead of tokens. If empty, streams break off. A NUL splits an event."""
        self.has_abort_route = False
        self.breaks_streams = False
        """If set, streams break off after their first event."""
        self.prefilled.set()

    def __enter__(self) -> Engine:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()
