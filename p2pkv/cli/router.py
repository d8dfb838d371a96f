"""``p2pkv router``: an OpenAI-compatible proxy that knows what each engine has, and what it could pull."""

from __future__ import annotations

import asyncio
import ipaddress
import json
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
from p2pkv.cli.process import check_descriptor
from p2pkv.config import Config, Given
from p2pkv.config import Router as Settings
from p2pkv.errors import ConfigError

if TYPE_CHECKING:
    from p2pkv.scheduler.ext_proc import Processor
    from p2pkv.scheduler.traffic import Traffic


def router(
    endpoint: Annotated[
        list[str] | None, typer.Option(metavar="URL", help="An engine; repeatable (router.endpoints).")
    ] = None,
    seed: Annotated[
        list[str] | None, typer.Option(metavar="HOST:PORT", help="An agent of the cell; repeatable (peer.seeds).")
    ] = None,
    port: Annotated[int | None, typer.Option(help="Port to listen on; 0 = any (router.port).")] = None,
    config: Annotated[str | None, typer.Option(help="YAML file; P2PKV_CONFIG names one too.")] = None,
    set_: Annotated[
        list[str] | None, typer.Option("--set", metavar="SECTION.FIELD=VALUE", help="Set one key; repeatable.")
    ] = None,
    ready_fd: Annotated[
        int | None, typer.Option(metavar="FD", help="Write a JSON line (the port) to this descriptor when up.")
    ] = None,
) -> None:
    """Send each request where its first token comes soonest. Runs until SIGTERM or Ctrl-C."""
    if ready_fd is not None:
        check_descriptor(ready_fd)
    flags = [
        Given("router.endpoints", ",".join(endpoint) if endpoint else None, "--endpoint"),
        Given("peer.seeds", ",".join(seed) if seed else None, "--seed"),
        Given("router.port", port, "--port"),
    ]
    first = [Given("peer.port", 0, "this command")]  # the agent of this host has the usual one
    overrides = [*first, *configuration.pairs(set_), *(flag for flag in flags if flag.value is not None)]
    settings = configuration.load(config, overrides=overrides)
    set_up_logging(settings.log)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # a request takes two, and shells give 1,024
    import uvloop

    uvloop.run(_run(settings, ready_fd))


async def _run(settings: Config, ready_fd: int | None) -> None:
    try:
        from p2pkv.scheduler.engine_client import EngineClient
    except ImportError as error:
        raise ConfigError("p2pkv router needs aiohttp", hint="pip install 'p2pkv[router]'") from error
    from p2pkv.agent.tokenizers import Tokenizers
    from p2pkv.scheduler.choice import Chooser
    from p2pkv.scheduler.fleet import Fleet
    from p2pkv.scheduler.leaving import LeavingServer
    from p2pkv.scheduler.observer import Observer
    from p2pkv.scheduler.policy import Policy
    from p2pkv.scheduler.proxy import READY, application
    from p2pkv.scheduler.tokens import Tokenizing
    from p2pkv.scheduler.traffic import Traffic

    own = settings.router
    policy = Policy.load(own.policy)
    async with EngineClient(key_file=own.api_key_file, silence_s=own.silence_s) as client:
        observer = Observer(settings)
        fleet = Fleet(own.endpoints, client, dns=own.dns, vitals=observer.vitals)
        chooser = Chooser(observer, fleet, policy, Tokenizing(client, Tokenizers(own.tokenizers)))
        traffic = Traffic(chooser, own)

        def state() -> str:
            if server.leaving:
                return "leaving"
            if not chooser.informed:
                return "starting"
            return READY if fleet.usable() else fleet.why_none

        async def stop_processor(finish_s: float) -> None:
            if processor is not None:
                await processor.stop(finish_s)

        app = application(traffic, client, state)
        server = LeavingServer(app, leave_s=own.leave_s, finish_s=own.finish_s, beside=stop_processor)
        listener = _listen(own.host, own.port)
        await observer.start()
        fleet.start()
        processor = await _processor(traffic, own, lambda: state() == READY) if own.ext_proc else None
        if ready_fd is not None:
            line = {
                "port": listener.getsockname()[1],
                "ext_proc": processor.port if processor else 0,
                "pid": os.getpid(),
            }
            os.write(ready_fd, json.dumps(line).encode() + b"\n")
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, server.leave)
        loop.add_signal_handler(signal.SIGINT, lambda: server.leave(at_once=True))  # a person waits
        try:
            await server.serve(sockets=[listener])
        finally:
            await stop_processor(0.0)
            await fleet.stop()
            await asyncio.wait_for(observer.stop(), 5.0)


async def _processor(traffic: Traffic, settings: Settings, ready: Callable[[], bool]) -> Processor:
    try:
        from p2pkv.scheduler.ext_proc import Processor
    except ImportError as error:
        raise ConfigError("router.ext_proc needs gRPC", hint="pip install 'p2pkv[envoy]'") from error
    for engine in traffic.chooser.fleet.all:
        try:
            ipaddress.ip_address(urlsplit(engine.url).hostname or "")
        except ValueError:
            hint = "Write its IP address, or put the name into router.dns."
            raise ConfigError("Envoy cannot be sent to an engine's name", endpoint=engine.url, hint=hint) from None
    made = Processor(traffic, ready=ready)
    await made.start(settings.ext_proc, tls=settings.ext_proc_tls)
    return made


def _listen(host: str, port: int) -> socket.socket:
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
    except OSError as error:
        listener.close()
        hint = "Set router.port to a free port (0 = any)."
        raise ConfigError(
            "cannot bind the router's port", host=host, port=port, reason=error.strerror, hint=hint
        ) from error
    listener.listen(1024)
    return listener
