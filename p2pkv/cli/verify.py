"""``p2pkv verify``: show that running engines share their KV cache, and that what they load is right."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from p2pkv.cli.durations import duration_option
from p2pkv.cli.endpoint import ConfigOption, Endpoint, JsonOption, plain
from p2pkv.cli.ops.status import show
from p2pkv.cli.verification.causes import CellView
from p2pkv.cli.verification.dynamo import workers_of
from p2pkv.cli.verification.engine import Engine
from p2pkv.cli.verification.run import TOKENS, TOKENS_MAX, Result, verify_pair
from p2pkv.cli.verification.server import URL_HINT, Server, base_url
from p2pkv.cli.verification.sglang import SglangEngine
from p2pkv.cli.verification.vllm import VllmEngine
from p2pkv.config import expand_ports
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.monitor.findings import Finding


def verify(
    engines: Annotated[
        list[str],
        typer.Option(
            metavar="URL,URL",
            help="vLLM or SGLang servers, or a Dynamo frontend.",
        ),
    ],
    model: Annotated[str, typer.Option(help="The served model or adapter; default: the base model.")] = "",
    tokens: Annotated[
        int | None,
        typer.Option(min=1, max=TOKENS_MAX, help=f"Prefix length; default: {TOKENS}, or more if a hit needs it."),
    ] = None,
    api_key: Annotated[
        str,
        typer.Option(
            envvar=["VLLM_API_KEY", "OPENAI_API_KEY"],
            show_envvar=False,
            help="The engines' API key; default: $VLLM_API_KEY, else $OPENAI_API_KEY.",
        ),
    ] = "",
    timeout: Annotated[float, duration_option("--timeout", 1, 86_400, "Timeout of each request.")] = 300,
    agent: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="An agent that helps to explain a miss; default: this node's.")
    ] = "",
    config: ConfigOption = None,
    json_: JsonOption = False,
) -> None:
    """Test that running engines share their KV cache. Sends a new prompt to the first engine and then to each of
    the others, and compares each hit's log probabilities with a recompute.

    Exits with 1, and names the cause, if an engine has no hit or loads wrong KV.
    """
    listed = re.findall(r"[^,\s]+", ",".join(engines))
    urls = [base_url(text) for text in expand_ports(listed, key="--engines")]
    if twice := [url for url in urls if urls.count(url) > 1]:
        raise InvalidArgument("--engines names the same engine twice", url=twice[0], hint=URL_HINT)
    if not re.fullmatch(r"[ -~]*", api_key := api_key.strip()):  # the HTTP library's error would print the key
        raise InvalidArgument("the API key contains characters other than printable ASCII")
    source, *readers = _engines([Server(url, api_key=api_key, timeout_s=timeout) for url in urls], model)
    if not json_:
        show([plain(f"Sending a new prompt for {source.model} to {source.url}, and then to:")])
    results = []
    for reader in readers:
        results.append(verify_pair(source, reader, tokens, partial(_cell_view, agent, config)))
        if not json_:
            show(_lines(results[-1]))
    failed = sum(not result.ok for result in results)
    if json_:
        report = {"ok": not failed, "model": source.model, "source": source.url, "engines": results}
        print(msgspec.json.encode(report).decode())
    else:
        show(["", f"{failed} of {len(results)} failed." if failed else "The engines share their KV cache."])
    raise typer.Exit(1 if failed else 0)


def _engines(servers: list[Server], model: str) -> list[Engine]:
    """Return the engines that the servers run or route to, of which there must be at least two."""
    engines: list[Engine] = []
    hint = URL_HINT
    for server in servers:
        match server.model().owned_by:
            case "vllm":
                engines.append(VllmEngine(server, model))
            case "sglang":
                engines.append(SglangEngine(server, model))
            case "nvidia":
                engines += workers_of(server, model)
                hint = "Behind a Dynamo frontend, only the model's aggregated or prefill workers count."
            case _:
                raise InvalidArgument("the server is not vLLM, SGLang or Dynamo", url=server.url, hint=URL_HINT)
    if len(engines) < 2:
        raise InvalidArgument("--engines needs at least two engines", found=len(engines), hint=hint)
    if len(set(map(type, engines))) > 1:
        raise InvalidArgument("--engines mixes kinds of servers", hint="Verify vLLM, SGLang and Dynamo separately.")
    return engines


def _cell_view(agent: str, config: Path | None) -> CellView:
    """Ask an agent about its cell. The view is empty if that fails, because this host need not have an agent."""
    try:
        endpoint = Endpoint(agent, config)
        status = endpoint.get("/v1/status")
        states = {peer["node"]: peer["state"] for peer in endpoint.get("/v1/nodes")["peers"]}
        return CellView(
            states | {status["node"]: "alive"},
            [Finding(*(each[name] for name in Finding.__struct_fields__)) for each in status["findings"]],
        )
    except P2PKVError as error:
        if agent or config:
            typer.echo(f"warning: {plain(error.problem)}", err=True)
        return CellView({}, [])


def _lines(result: Result) -> Iterator[str]:
    yield ""
    yield f"{plain(result.url)}: {typer.style('ok', fg='green') if result.ok else typer.style('FAILED', fg='red')}"
    if result.cached_tokens is not None:
        yield f"  cached tokens  {result.cached_tokens} of {result.prompt_tokens}"
    ttfts = {"with the hit": result.hit_ttft_ms, "recomputed": result.recompute_ttft_ms}
    if shown := [f"{ms:.0f} ms {how}" for how, ms in ttfts.items() if ms is not None]:
        yield f"  TTFT           {', '.join(shown)}"
    if result.logprob_difference is not None:
        yield f"  logprobs       differ by {result.logprob_difference:.3f} (tolerance {result.tolerance:.3f})"
    elif result.ok:
        yield "  logprobs       not compared: that needs two decode workers with NixlConnector"
    if result.cause:
        yield f"  cause          {plain(result.cause.text)} [{result.cause.name}]"
        yield f"                 -> {plain(result.cause.todo)}"
