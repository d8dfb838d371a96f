"""An HTTP client for one vLLM server: its model, its metrics, and completions of one token."""

from __future__ import annotations

import contextlib
import ipaddress
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from http import HTTPStatus
from http.client import HTTPException
from typing import Final, NamedTuple, TypeVar
from urllib.parse import urlsplit

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from p2pkv.cli.endpoint import ANSWER_BYTES_MAX, plain
from p2pkv.cli.verification.probes import Logprobs
from p2pkv.connectors.verify_reports import VerifyReport
from p2pkv.errors import InvalidArgument, Unavailable

PORT: Final = 8000
GET_TIMEOUT_S: Final = 15.0
LOGPROBS: Final = (20, 5, 1)
"""Numbers of log probabilities to try, starting with the default of vLLM's ``--max-logprobs``."""
PROMPTS_AT_ONCE: Final = 16
REASON_BYTES_MAX: Final = 400
ROUTES: Final = ("/v1/chat/completions", "/v1/completions", "/v1/models", "/v1", "/health", "/metrics")
URL_HINT: Final = "Pass the URLs of running vLLM servers, for example: --engines 10.0.0.5:8000,10.0.0.6:8000"

T = TypeVar("T")


def base_url(text: str) -> str:
    """Convert ``HOST``, ``HOST:PORT`` or the URL of an API route to the server's base URL."""
    with contextlib.suppress(ValueError):
        text = f"[{ipaddress.IPv6Address(text)}]"  # as kubectl prints a pod's address
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        port = "" if parts.port or "://" in text else f":{PORT}"
    except ValueError as error:
        raise InvalidArgument("invalid engine URL", reason=error, hint=URL_HINT) from error
    if parts.username is not None:
        raise InvalidArgument("an engine URL must not contain credentials", hint="Set VLLM_API_KEY instead.")
    if not parts.hostname or parts.scheme not in ("http", "https"):
        raise InvalidArgument("invalid engine URL", url=plain(text), hint=URL_HINT)
    path = parts.path.rstrip("/")
    path = next((path.removesuffix(route) for route in ROUTES if path.endswith(route)), path)
    return f"{parts.scheme}://{parts.netloc.lower()}{port}{path}"


class Metrics:
    """The metrics of a server's first data-parallel rank."""

    def __init__(self, text: str = "") -> None:
        families = text_string_to_metric_families(text)
        samples = [each for family in families for each in family.samples if each.name.startswith("vllm:")]
        ranks = {rank for each in samples if (rank := each.labels.get("engine", "")).isdecimal()}
        first = min(ranks, key=int, default="")
        self._samples = [each for each in samples if each.labels.get("engine", first) in (first, "")]
        self.data_parallel = len(ranks) > 1

    def has(self, prefix: str) -> bool:
        """Return whether the name of any series starts with ``prefix``."""
        return any(each.name.startswith(prefix) for each in self._samples)

    def total(self, name: str, **labels: str) -> float:
        """Return the sum of the series that have the given labels."""
        return sum(each.value for each in self._samples if each.name == name and labels.items() <= each.labels.items())

    def label(self, name: str, label: str) -> str:
        """Return a label of a gauge's nonzero series, or "" if there is none."""
        return next((each.labels.get(label, "") for each in self._samples if each.name == name and each.value), "")


class Answer(NamedTuple):
    """An engine's answer to one prompt, and its metrics before and after."""

    logprobs: Logprobs
    ttft_s: float
    report: VerifyReport | None
    usage_cached_tokens: int | None
    prompt_tokens: int
    before: Metrics
    after: Metrics

    def increase(self, name: str, **labels: str) -> int:
        """Return by how much a counter rose during the request. Other requests count too."""
        return round(self.after.total(name, **labels) - self.before.total(name, **labels))

    @property
    def cached_tokens(self) -> tuple[int, int] | None:
        """The tokens that came from the engine's own prefix cache and those that it loaded, or None if unknown."""
        if self.report is not None:
            return self.report.local_tokens, self.report.loaded_tokens
        # Connectors of 1.1.0 and vLLM's own OffloadingConnector send no report.
        local, loaded = (
            self.increase("vllm:prompt_tokens_by_source_total", source=source)
            for source in ("local_cache_hit", "external_kv_transfer")
        )
        counted = self.increase("vllm:prompt_tokens_total")
        if counted == self.prompt_tokens or (counted > self.prompt_tokens and not local and not loaded):
            return local, loaded
        if (cached := self.usage_cached_tokens) is not None:
            return (cached, 0) if counted > self.prompt_tokens and not loaded else (0, cached)
        return None


class _Model(msgspec.Struct):
    id: str
    owned_by: str = ""
    parent: str | None = None
    max_model_len: int | None = None


class _Models(msgspec.Struct):
    data: list[_Model]


class _TopLogprobs(msgspec.Struct):
    top_logprobs: tuple[dict[str, float | None]]  # NaN arrives as null


class _Choice(msgspec.Struct):
    logprobs: _TopLogprobs

    @property
    def finite(self) -> Logprobs:
        return {token: value for token, value in self.logprobs.top_logprobs[0].items() if value is not None}


class _Details(msgspec.Struct):
    cached_tokens: int | None = None


class _Usage(msgspec.Struct):
    prompt_tokens_details: _Details | None = None


class _Transfer(msgspec.Struct):
    p2pkv: VerifyReport | None = None


class _Completion(msgspec.Struct):
    choices: list[_Choice]
    usage: _Usage
    kv_transfer_params: _Transfer | None = None


class Engine:
    """A vLLM server. The constructor and all methods raise ``Unavailable`` if it is unreachable or responds in another
    format, and ``InvalidArgument`` if it responds with an error.

    Args:
        model: the name of a served model or adapter, or "" for the base model.
    """

    def __init__(self, url: str, *, model: str = "", api_key: str = "", timeout_s: float) -> None:
        self.url = url
        self._timeout_s = timeout_s
        self._headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self._logprobs = list(LOGPROBS)
        served = self._decode(self._send("/v1/models"), _Models).data
        if not served or served[0].owned_by != "vllm":
            raise InvalidArgument("the server is not a vLLM engine", url=url, hint=URL_HINT)
        self.model = model or served[0].id
        if self.model not in (names := [each.id for each in served]):
            hint = f"It serves {plain(', '.join(names[:8]))}."
            raise InvalidArgument("the engine does not serve this model", url=url, model=model, hint=hint)
        self.is_adapter = bool(served[names.index(self.model)].parent)
        self.context_tokens = served[0].max_model_len
        if (
            self.metrics().data_parallel
        ):  # each rank has its own prefix cache, and probes must reach the one that loaded
            self._headers["X-data-parallel-rank"] = "0"

    def metrics(self) -> Metrics:
        """Return the engine's metrics, which are empty if it does not expose any."""
        try:
            return Metrics(self._send("/metrics").decode())
        except (InvalidArgument, ValueError):
            return Metrics()

    def complete(self, prompt: list[int], salt: str) -> Answer:
        """Generate and time one token."""
        before, started = self.metrics(), time.monotonic()
        response = self._complete([prompt], salt)
        ttft_s = time.monotonic() - started
        report = (response.kv_transfer_params or _Transfer()).p2pkv
        cached = (response.usage.prompt_tokens_details or _Details()).cached_tokens
        return Answer(response.choices[0].finite, ttft_s, report, cached, len(prompt), before, self.metrics())

    def probe(self, prompts: Sequence[list[int]], salt: str, at_once: int = PROMPTS_AT_ONCE) -> list[Logprobs]:
        """Return the log probabilities of each prompt's next token."""
        batches = [prompts[at : at + at_once] for at in range(0, len(prompts), at_once)]
        return [choice.finite for batch in batches for choice in self._complete(batch, salt).choices]

    def _complete(self, prompts: Sequence[list[int]], salt: str) -> _Completion:
        body = {
            "model": self.model, "prompt": prompts, "cache_salt": salt, "max_tokens": 1, "temperature": 0,
            "ignore_eos": True, "logprobs": self._logprobs[0], "return_tokens_as_token_ids": True,
        }  # fmt: skip
        try:
            response = self._decode(self._send("/v1/completions", msgspec.json.encode(body)), _Completion)
        except InvalidArgument as error:
            if "logprobs" not in error.problem or len(self._logprobs) == 1:
                raise
            del self._logprobs[0]
            return self._complete(prompts, salt)
        if len(response.choices) != len(prompts):
            raise Unavailable("the engine did not answer every prompt", url=self.url, hint=URL_HINT)
        return response

    def _decode(self, body: bytes, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(body, type=kind)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise Unavailable(
                "unexpected response from the engine", url=self.url, reason=error, hint=URL_HINT
            ) from error

    def _send(self, path: str, body: bytes | None = None) -> bytes:
        url = self.url + path
        request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
        for name, value in self._headers.items():
            request.add_unredirected_header(name, value)
        timeout_s = self._timeout_s if body else min(GET_TIMEOUT_S, self._timeout_s)
        try:
            try:
                with self._opener.open(request, timeout=timeout_s) as response:
                    return bytes(response.read(ANSWER_BYTES_MAX))
            except urllib.error.HTTPError as error:
                with error:
                    status, reason = error.code, plain(error.read(REASON_BYTES_MAX).decode(errors="replace"))
        except TimeoutError as error:
            hint = "If its queue is long, raise --timeout." if body else URL_HINT
            raise Unavailable(f"the engine did not respond within {timeout_s:g} s", url=url, hint=hint) from error
        except (OSError, ValueError, HTTPException) as error:
            raise Unavailable("the engine is unreachable", url=url, reason=plain(error), hint=URL_HINT) from error
        hint = "It must be a vLLM server that generates text and returns log probabilities. See its log."
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            hint = "Set VLLM_API_KEY to the engines' API key."
        raise InvalidArgument("the engine rejected the request", url=url, status=status, reason=reason, hint=hint)
