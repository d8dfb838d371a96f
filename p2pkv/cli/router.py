"""``p2pkv router``: run the KV-cache-aware, OpenAI-compatible proxy."""

from __future__ import annotations

import asyncio
import ipaddress
import json
import logging
import os
import resource
import signal
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

import typer

from p2pkv import config as configuration
from p2pkv.cli.logs import set_up_logging
from p2pkv.cli.process import check_descriptor, exit_for_restart
from p2pkv.cli.watchdog import THREADS_S, exit_after
from p2pkv.config import Config, SettingValue
from p2pkv.config import Router as Settings
from p2pkv.errors import ConfigError
from p2pkv.extras import install_hint

if TYPE_CHECKING:
    import grpc

    from p2pkv.scheduler.server.ext_proc import EndpointPicker
    from p2pkv.scheduler.server.traffic import Traffic


def router(
    endpoint: Annotated[
        list[str] | None, typer.Option(metavar="URL", help="An engine's URL; repeatable (router.endpoints).")
    ] = None,
    prefiller: Annotated[
        list[str] | None, typer.Option(metavar="URL", help="A prefiller's URL; repeatable (router.prefill_endpoints).")
    ] = None,
    seed: Annotated[
        list[str] | None, typer.Option(metavar="HOST:PORT", help="An agent to join through; repeatable (peer.seeds).")
    ] = None,
    port: Annotated[int | None, typer.Option(help="Port to listen on; 0: any free port (router.port).")] = None,
    config: Annotated[str | None, typer.Option(help="YAML configuration file; default: $P2PKV_CONFIG.")] = None,
    set_: Annotated[
        list[str] | None, typer.Option("--set", metavar="SECTION.FIELD=VALUE", help="Override a setting; repeatable.")
    ] = None,
    ready_fd: Annotated[
        int | None, typer.Option(metavar="FD", help="Write a JSON line (ports) to this descriptor after startup.")
    ] = None,
) -> None:
    """Route each request to the engine with the lowest predicted TTFT. Runs until SIGTERM or Ctrl-C."""
    if ready_fd is not None:
        check_descriptor(ready_fd)
    flags = [
        SettingValue("router.endpoints", ",".join(endpoint) if endpoint else None, "--endpoint"),
        SettingValue("router.prefill_endpoints", ",".join(prefiller) if prefiller else None, "--prefiller"),
        SettingValue("peer.seeds", ",".join(seed) if seed else None, "--seed"),
        SettingValue("router.port", port, "--port"),
    ]
    defaults = [SettingValue("peer.port", 0, "this command")]  # this host's agent uses the default port
    overrides = [*defaults, *configuration.pairs(set_), *(flag for flag in flags if flag.value is not None)]
    settings = configuration.load(config, overrides=overrides)
    set_up_logging(settings.log)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))  # each request uses two; the default is 1,024
    import uvloop

    with exit_for_restart():
        uvloop.run(_run(settings, ready_fd))
    exit_after(THREADS_S)


async def _run(settings: Config, ready_fd: int | None) -> None:
    from p2pkv.query.tokenizers import Tokenizers
    from p2pkv.scheduler.engines.client import EngineClient
    from p2pkv.scheduler.engines.fleet import Fleet
    from p2pkv.scheduler.policy.pipeline import RoutingPolicy
    from p2pkv.scheduler.requests.tokens import RequestTokenizer
    from p2pkv.scheduler.routing.observer import Observer
    from p2pkv.scheduler.routing.ranking import EngineRanker
    from p2pkv.scheduler.server.proxy import READY, application
    from p2pkv.scheduler.server.shutdown import GracefulServer
    from p2pkv.scheduler.server.traffic import Traffic

    own = settings.router
    policy = RoutingPolicy.load(own.policy)
    async with EngineClient(key_file=own.api_key_file, silence_s=own.silence_s) as client:
        observer = Observer(settings, lambda: traffic.problems())
        if client.key is not None:
            observer.network.files.add(client.key)
        fleet = Fleet(
            own.endpoints,
            client,
            dns=own.dns,
            prefillers=own.prefill_endpoints,
            prefill_dns=own.prefill_dns,
            ranks=own.ranks,
            node_stats=observer.node_stats,
            is_alive=observer.is_alive,
        )
        if policy.prefill is not policy and not fleet.disaggregated:
            logging.getLogger(__name__).warning(
                "the routing policy has a prefill profile, but router.prefill_endpoints and router.prefill_dns are"
                " empty; only SGLang engines report their role themselves"
            )
        tokenizer = RequestTokenizer(client, Tokenizers(own.tokenizers))
        chooser = EngineRanker(observer, fleet, policy, tokenizer, retention_max_s=own.retention_max_s)
        traffic: Traffic = Traffic(chooser, client, observer, own)
        traffic.tracer.configure("p2pkv-router")

        def state() -> str:
            if server.leaving:
                return "leaving"
            if not chooser.informed:
                return "starting"
            return READY if fleet.reachable else fleet.why_none

        async def stop_processor(finish_s: float) -> None:
            if processor is not None:
                await processor.stop(finish_s)

        app = application(traffic, state)
        server = GracefulServer(app, leave_s=own.leave_s, finish_s=own.finish_s, beside=stop_processor)
        listener = _listen(own.host, own.port)
        await observer.start()
        processor = await _processor(traffic, own, lambda: state() == READY) if own.ext_proc else None
        health, health_port = await _health(own, lambda: state() == READY) if own.health else (None, 0)
        fleet.start()
        if ready_fd is not None:
            line = {
                "port": listener.getsockname()[1],
                "ext_proc": processor.port if processor else 0,
                "health": health_port,
                "pid": os.getpid(),
            }
            os.write(ready_fd, json.dumps(line).encode() + b"\n")
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, server.leave)
        loop.add_signal_handler(signal.SIGINT, lambda: server.leave(at_once=True))  # Ctrl-C is interactive
        try:
            await server.serve(sockets=[listener])
        finally:
            await stop_processor(0.0)
            if health is not None:
                await health.stop(None)
            await fleet.stop()
            await traffic.shutdown_checks.stop()
            await traffic.prefetches.stop()
            await traffic.leases.finish()
            await chooser.prompts.stop()
            await asyncio.gather(traffic.tracer.stop(), asyncio.wait_for(observer.stop(), 5.0))


async def _processor(traffic: Traffic, settings: Settings, ready: Callable[[], bool]) -> EndpointPicker:
    try:
        from p2pkv.scheduler.server.ext_proc import EndpointPicker
    except ImportError as error:
        raise ConfigError("router.ext_proc needs gRPC", hint=install_hint("envoy")) from error
    for engine in traffic.chooser.fleet.all:
        try:
            ipaddress.ip_address(urlsplit(engine.url).hostname or "")
        except ValueError:
            hint = "Use the engine's IP address, or put the hostname in router.dns."
            raise ConfigError(
                "Envoy requires an engine's IP address, not a hostname", endpoint=engine.url, hint=hint
            ) from None
    processor = EndpointPicker(traffic, ready=ready)
    await processor.start(settings.ext_proc, tls=settings.ext_proc_tls)
    return processor


async def _health(settings: Settings, ready: Callable[[], bool]) -> tuple[grpc.aio.Server, int]:
    try:
        from p2pkv.scheduler.server.grpc_health import serve_health
    except ImportError as error:
        raise ConfigError("router.health needs gRPC", hint=install_hint("envoy")) from error
    return await serve_health(settings.health, ready)


def _listen(host: str, port: int) -> socket.socket:
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
    except OSError as error:
        listener.close()
        hint = "Set router.host to an address of this host, and router.port to a free port (0 = any)."
        raise ConfigError(
            "cannot bind the router's port", host=host, port=port, reason=error.strerror, hint=hint
        ) from error
    listener.listen(1024)
    return listener
