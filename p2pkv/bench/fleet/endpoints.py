"""Measures engines or routers that the user runs."""

from __future__ import annotations

import asyncio
import re
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from http.client import HTTPException
from typing import Final, TypeVar
from urllib.parse import urlsplit

import msgspec

from p2pkv.bench.fleet.client import RESPONSE_BYTES_MAX, Frontend, Usage, random_prompt, request_body
from p2pkv.bench.fleet.records import Record, Sample
from p2pkv.bench.fleet.replay import Replay, fingerprint
from p2pkv.bench.fleet.scenarios import GENERATED, Scenario, scripts
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.progress import Progress
from p2pkv.config import expand_ports
from p2pkv.errors import ConfigError, InvalidArgument, Unavailable

NAME: Final = re.compile(r"\w[\w.+-]{0,39}", re.ASCII)
REPEATS_MAX: Final = 64
"""Number of times that a prompt is sent until a hit must have been reported. A load balancer may spread them."""
LISTING_S: Final = 10.0
HINTS: Final = {
    400: "--prompt-tokens and --output-tokens together must fit the model's context.",
    401: "Set OPENAI_API_KEY to the engines' API key.",
}
STALE_HINT: Final = "Restart the engines and their caches, or start a new table with another --seed."
UNEXPLAINED_SHARE_MAX: Final = 0.1
"""Share of a scenario's new tokens that may be hits, because random tokens coincide or a tokenizer merges them."""

_DIRECT: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # as the load does, ignore proxy settings
_T = TypeVar("_T")


class _Rejected(Unavailable):
    """Raised when an engine finds a request invalid."""


class _Completion(msgspec.Struct):
    usage: Usage


class _Model(msgspec.Struct):
    id: str


class _Models(msgspec.Struct):
    data: list[_Model]


def parse_engines(settings: Sequence[str]) -> dict[str, list[str]]:
    """Parse values of the form ``NAME=URL,URL`` into each system's base URLs.

    Raises:
        InvalidArgument: a value has another form, or a name is repeated.
        ConfigError: a port range is invalid.
    """
    hint = "Write it as --engines p2pkv=http://10.0.0.5:8000,http://10.0.0.6:8000."
    found = {}
    for setting in settings:
        name, _, listed = (part.strip() for part in setting.partition("="))
        urls = [_base_url(url) for url in expand_ports(listed.replace(",", " ").split(), key="--engines")]
        if "=" in listed:
            raise InvalidArgument("--engines takes one system", hint="Repeat the flag for each system.")
        if not NAME.fullmatch(name):
            raise InvalidArgument("--engines must start with a short name", hint=hint)
        if not urls or not all(urls):
            raise InvalidArgument("--engines needs HTTP URLs without a password", hint=hint)
        if name in found:
            raise InvalidArgument("--engines has a name twice", name=name, hint=hint)
        found[name] = urls
    return found


def _base_url(text: str) -> str:
    """Return a URL without ``/v1`` or ``/v1/completions``, or "" if it is invalid."""
    url = text.rstrip("/").removesuffix("/completions").removesuffix("/v1")
    url = url if "://" in url else f"http://{url}"
    try:
        parts = urlsplit(url)
        valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0 and "@" not in parts.netloc
    except ValueError:
        return ""
    return url if valid else ""


def served_model(urls: Sequence[str], model: str, api_key: str) -> str:
    """Return ``model``, or the first model of the first URL if it is "".

    Raises:
        Unavailable: an engine does not respond.
        ConfigError: an engine does not list the model.
    """
    for url in urls:
        names = [each.id for each in _ask(f"{url}/v1/models", None, api_key, LISTING_S, _Models).data]
        if (model := model or next(iter(names), "")) not in names:
            raise ConfigError("the engine does not serve the model", url=url, model=model, served=names[:10])
    return model


def measure(system: str, frontend: Frontend, scenarios: Sequence[Scenario], shape: Shape) -> Iterator[Sample]:
    """Yield a sample of each run of each scenario.

    Raises:
        Unavailable: an engine does not respond, or rejects the first requests.
        ConfigError: an engine does not report cached tokens, or has this seed's prompts cached already.
    """
    frontend = probe(system, frontend, shape, f"{shape.seed}/probe/{scenarios[0].name}")
    for run in range(1, shape.runs + 1):
        for script in scripts(scenarios, shape, run, shape.cache_tokens):
            warm_up = Replay(frontend, shape, paced=False)
            asyncio.run(warm_up.warm_up(script))
            records = asyncio.run((replay := Replay(frontend, shape, paced=False)).play(script))
            if error := warm_up.first_error or replay.first_error:
                Progress().say(f"warning: {system}, {script.scenario.name}: a request failed: {error}")
            if script.scenario in GENERATED:  # a trace's sessions may share their new tokens
                require_cold_start(records)
            yield Sample(system, script.scenario.name, run, fingerprint(script), records, frontend.model)


def probe(system: str, frontend: Frontend, shape: Shape, content: str) -> Frontend:
    """Return the frontend with a prompt format that its engines accept. Raise the errors of :func:`measure`."""
    try:
        _is_hit(frontend, frontend.urls[0], random_prompt("format", 8), 1)
    except _Rejected:
        Progress().say(f"{system} rejects a prompt of token IDs: sending text instead")
        frontend = frontend._replace(as_text=True)
    _require_measurable(frontend, shape, content)
    return frontend


def require_cold_start(records: Sequence[Record]) -> None:
    """Check that the engines have computed the tokens that were new.

    Raises:
        ConfigError: they have not.
    """
    computed = sum(each.prompt_tokens - each.cached_tokens for each in records)
    if computed < (1 - UNEXPLAINED_SHARE_MAX) * sum(each.new_tokens for each in records if each.ttft_s is not None):
        hint = f"{STALE_HINT} Decoders that report their prefillers' tokens as cached cannot be measured."
        raise ConfigError("the engines report hits for prompts that this run has not computed", hint=hint)


def _require_measurable(frontend: Frontend, shape: Shape, content: str) -> None:
    for number, url in enumerate(frontend.urls):
        request = frontend, url, random_prompt(f"{content}/{number}", shape.prompt_tokens), shape.output_tokens
        if _is_hit(*request):
            raise ConfigError("prompts of an earlier run are still cached", url=url, hint=STALE_HINT)
        if not any(_is_hit(*request) for _ in range(REPEATS_MAX)):
            hint = "Start vLLM with --enable-prompt-tokens-details, or SGLang with --enable-cache-report."
            raise ConfigError("the engine reports no cached tokens for a repeated prompt", url=url, hint=hint)


def _is_hit(frontend: Frontend, url: str, prompt: bytes, output_tokens: int) -> bool:
    body = request_body(frontend, prompt, output_tokens, stream=False)
    usage = _ask(f"{url}/v1/completions", body, frontend.api_key, frontend.timeout_s, _Completion).usage
    return usage.cached_tokens > UNEXPLAINED_SHARE_MAX * len(prompt)


def _ask(url: str, body: bytes | None, api_key: str, timeout_s: float, kind: type[_T]) -> _T:
    request = urllib.request.Request(url, body, {"content-type": "application/json"})
    if api_key:
        request.add_unredirected_header("authorization", f"Bearer {api_key}")
    try:
        with _DIRECT.open(request, timeout=timeout_s) as response:
            return msgspec.json.decode(response.read(RESPONSE_BYTES_MAX), type=kind)
    except urllib.error.HTTPError as error:
        with error:
            reason = f"status {error.code}: {error.read(500).decode(errors='replace')!a}"
        hint = HINTS.get(error.code, "")
        failure = _Rejected if error.code in (400, 422) else Unavailable
        raise failure("the engine rejected a request", url=url, reason=reason, hint=hint) from error
    except (OSError, HTTPException, ValueError, RecursionError) as error:
        raise Unavailable("the engine did not complete a request", url=url, reason=error) from error
