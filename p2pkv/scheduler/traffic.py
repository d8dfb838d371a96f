"""A request's way through the router, the same for the proxy and for Envoy: admitted, read, routed, counted."""

from __future__ import annotations

import contextlib
import json
import re
import time
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec

from p2pkv.config import Router as Settings
from p2pkv.config import parse_size
from p2pkv.scheduler.choice import Chooser, Chosen, model_of
from p2pkv.scheduler.in_flight import InFlightPrompt
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.tokens import PROMPTS, RESPONSES

TRIES: Final = 3
BODIES: Final = 8
"""Bodies in memory take at most so many times ``router.body_max``."""
INDEX_S: Final = 2.0
"""From a prompt's first token until the index has its blocks, at the latest."""
NAME_MAX: Final = 200
_DECODER: Final = msgspec.json.Decoder(dict[str, Any])
_FORM_MODEL: Final = re.compile(rb'; name="?model"?\r\n(?:[^\r\n]{1,200}\r\n){0,4}\r\n([^\r\n]{1,1000})')
_CACHED: Final = re.compile(rb'"cache(?:d|_read_input)_tokens": ?([0-9]{1,9})[,}]')
"""In an answer's usage. Generated text cannot match: its quotes are escaped."""


class Refused(Exception):
    """The router answers a request itself."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        kind = "rate_limit_error" if status == 429 else "invalid_request_error" if status < 500 else "server_error"
        self.body = msgspec.json.encode({"error": {"message": message, "type": kind, "code": status}})
        self.headers = {"content-type": "application/json"} | ({"retry-after": "1"} if status in (429, 503) else {})


class Traffic:
    """All requests of a router: their limits, and what is counted of them. On the event loop's thread."""

    def __init__(self, chooser: Chooser, settings: Settings) -> None:
        self.chooser = chooser
        self.settings = settings
        self.body_max = parse_size(settings.body_max, key="router.body_max")
        self.open = 0
        self.body_bytes = 0
        self.retries = 0
        self.refused: Counter[int] = Counter()
        self.picks = dict.fromkeys(("local", "pull", "load"), 0)
        self.tokens = dict.fromkeys(("local", "pulled", "computed"), 0)
        self.cached = dict.fromkeys(("promised", "came"), 0)
        self.first_token_s = dict.fromkeys(("predicted", "seen"), 0.0)

    def refuse(self, status: int, message: str) -> Refused:
        """Count a refusal, which the caller raises."""
        self.refused[status] += 1
        return Refused(status, message)


class RoutedRequest:
    """One request, from its admission to the end of its answer. A context manager: its exit releases all it took."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self.body = bytearray()
        self.order: list[Candidate] = []
        """The engines to try."""
        self._chosen: Chosen | None = None
        self._streams = False
        self._at: Candidate | None = None
        self._why = ""
        self._sent: int | None = None  # its number in the engine's queue, until the first token
        self._in_flight: InFlightPrompt | None = None
        self._good = False
        self._cached: int | None = None

    def __enter__(self) -> RoutedRequest:
        self._traffic.open += 1
        self._admitted = self._traffic.open <= self._traffic.settings.requests_max
        return self

    def __exit__(self, *_: object) -> None:
        self._traffic.open -= 1
        self.drop_body()
        if self._at is not None and self._cached is not None and self._chosen and self._chosen.request.blocks:
            promised = self._at.local + self._at.pulled
            self._traffic.cached["promised"] += promised
            self._traffic.cached["came"] += min(promised, self._cached)
        self._leave()

    def add(self, part: bytes) -> None:
        """More of the body.

        Raises:
            Refused: it is too long, or the router is full.
        """
        traffic = self._traffic
        if len(self.body) + len(part) > traffic.body_max:
            raise traffic.refuse(413, f"a request has {traffic.body_max} bytes at most (router.body_max)")
        if not self._admitted:
            raise traffic.refuse(429, "the router has as many requests as it may (router.requests_max)")
        if traffic.body_bytes + len(part) > BODIES * traffic.body_max:
            raise traffic.refuse(429, f"the router holds {BODIES} times router.body_max of requests")
        self.body += part
        traffic.body_bytes += len(part)

    def drop_body(self) -> None:
        """The body is not needed any more."""
        self._traffic.body_bytes -= len(self.body)
        self.body = bytearray()

    async def choose(
        self, path: str, headers: Mapping[str, str], *, only: Collection[str] | None = None, sees_answer: bool = True
    ) -> None:
        """Fill :attr:`order`. ``only``: addresses of the engines that may have it; None: all.

        Raises:
            Refused: the body makes no sense, or no engine can take it.
        """
        traffic, chooser, fleet = self._traffic, self._traffic.chooser, self._traffic.chooser.fleet
        body = self._parse(headers)
        model = model_of(body)
        await chooser.wait_informed()
        if not fleet.usable(model) and fleet.usable():
            await fleet.list_models()
            if model not in fleet.models:
                raise traffic.refuse(404, f"no engine serves the model {model[:NAME_MAX]!r}")
        engines = fleet.usable(model)
        if only is not None:
            engines = [each for each in engines if each.address in only]
        if not engines:
            raise traffic.refuse(503, fleet.why_none)
        self._chosen = await chooser.choose(path, body, headers, engines)
        most_s = traffic.settings.queue_max_s
        self.order = [each for each in self._chosen.order if not most_s or each.queue_s <= most_s][:TRIES]
        if not self.order:
            raise traffic.refuse(429, f"every engine has a queue of more than {most_s:g} s (router.queue_max_s)")
        # A stream of the Responses API begins before anything is computed.
        self._streams = sees_answer and body.get("stream") is True and path in PROMPTS and path != RESPONSES

    def _parse(self, headers: Mapping[str, str]) -> dict[str, Any]:
        if headers.get("content-type", "").lower().startswith("multipart/"):
            found = _FORM_MODEL.search(self.body)
            return {"model": found[1].decode("utf-8", "replace")} if found else {}
        try:
            return _DECODER.decode(self.body.removeprefix(b"\xef\xbb\xbf") or b"{}")
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            # Engines also take -Infinity and half an emoji, as Python and JavaScript write them. It goes by load.
            with contextlib.suppress(ValueError, RecursionError):
                if isinstance(body := json.loads(self.body), dict):
                    return {name: body[name] for name in ("model", "stream") if name in body}
            why = "send it without Content-Encoding" if "content-encoding" in headers else error
            raise self._traffic.refuse(400, f"the body is no JSON object: {why}") from error

    def go_to(self, candidate: Candidate) -> None:
        """The request is sent to one of :attr:`order`."""
        assert self._chosen is not None and self._at is None
        self._at = candidate
        self._why = self._traffic.chooser.why(self._chosen, candidate)
        self._in_flight = self._traffic.chooser.picked(self._chosen, candidate)
        self._sent = candidate.endpoint.pace.begin(time.monotonic(), candidate.prefill_s, streams=self._streams)
        candidate.endpoint.begin(time.monotonic())

    def not_taken(self) -> None:
        """That engine has refused it, or broke off."""
        if self._at is not None:
            self._at.endpoint.failed(time.monotonic())
            self._traffic.retries += 1
            self._leave()

    def answered(self, status: int) -> list[tuple[str, str]]:
        """The engine's answer begins. Returns the headers to add."""
        self.drop_body()
        at, traffic = self._at, self._traffic
        if at is None or self._chosen is None:
            return []
        at.endpoint.answered += 1
        self._good = status == 200
        if status >= 500:  # an engine that fails at once must not look like the one with the least to do
            at.endpoint.failed(time.monotonic())
        if self._good:
            traffic.picks["pull" if at.pulled else "local" if at.local else "load"] += 1
            traffic.tokens["local"] += at.local
            traffic.tokens["pulled"] += at.pulled
            traffic.tokens["computed"] += max(0, self._chosen.request.tokens - at.local - at.pulled)
        if status in (401, 403):  # whom the engine does not let in learns nothing of what is cached
            return []
        return [("x-p2pkv-endpoint", at.endpoint.url), ("x-p2pkv-why", self._why)]

    def came(self, part: bytes) -> None:
        """A part of the answer's body."""
        at, chosen = self._at, self._chosen
        if at is None or chosen is None or not self._good or not part:
            return
        if self._sent is not None:
            now = time.monotonic()
            if self._streams:
                self._traffic.first_token_s["predicted"] += at.ttft_s
                self._traffic.first_token_s["seen"] += now - chosen.request.now
            prefill_alone = not at.queue_s and not at.read_s and chosen.request.blocks
            self._computed(at, now, chosen.request.tokens - at.local if prefill_alone else 0)
        if found := _CACHED.search(part):
            self._cached = int(found[1])

    def _computed(self, at: Candidate, now: float, tokens: int) -> None:
        if self._sent is not None:
            at.endpoint.pace.end(self._sent, now, tokens)
        if self._in_flight is not None:
            self._in_flight.until = now + INDEX_S if self._good else now
        self._sent = self._in_flight = None

    def _leave(self) -> None:
        if self._at is not None:
            self._computed(self._at, time.monotonic(), 0)
            self._at.endpoint.active -= 1
            self._at = None
