"""``p2pkv agent``: run the daemon in the foreground."""

from __future__ import annotations

import json
import logging
import os
from typing import Annotated

import msgspec
import typer

from p2pkv import config as configuration
from p2pkv.cli import process
from p2pkv.cli.checks.needed import refuse
from p2pkv.cli.logs import set_up_logging
from p2pkv.config import WITHOUT_EFFECT, Config, Given, service_variables
from p2pkv.errors import ConfigError

log = logging.getLogger("p2pkv.agent")


def agent(
    config: Annotated[str | None, typer.Option(help="YAML file; P2PKV_CONFIG names one too.")] = None,
    set_: Annotated[
        list[str] | None, typer.Option("--set", metavar="SECTION.FIELD=VALUE", help="Set one key; repeatable.")
    ] = None,
    socket: Annotated[str | None, typer.Option(help="Unix socket for engines (engine.socket).")] = None,
    capacity: Annotated[str | None, typer.Option(help='Arena: a size, or "25%" of free memory.')] = None,
    seed: Annotated[
        list[str] | None, typer.Option(metavar="HOST:PORT", help="A member of the cell; repeatable.")
    ] = None,
    peer_port: Annotated[int | None, typer.Option(help="TCP port for peers; 0 = any.")] = None,
    http_port: Annotated[int | None, typer.Option(help="HTTP port; 0 = any.")] = None,
    transport: Annotated[str | None, typer.Option(help="auto, tcp or nixl.")] = None,
    insecure: Annotated[bool, typer.Option(help="Allow peers beyond loopback without authentication.")] = False,
    show_config: Annotated[bool, typer.Option(help="Print the effective configuration and exit.")] = False,
    ready_fd: Annotated[
        int | None, typer.Option(metavar="FD", help="Write a JSON line (node, ports) to this descriptor when up.")
    ] = None,
) -> None:
    """Run the agent of this node until SIGTERM or Ctrl-C. SIGHUP has it read its configuration again."""
    if ready_fd is not None:
        process.check_descriptor(ready_fd)
    flags = [
        Given("engine.socket", socket, "--socket"),
        Given("store.capacity", capacity, "--capacity"),
        Given("peer.seeds", ",".join(seed) if seed else None, "--seed"),
        Given("peer.port", peer_port, "--peer-port"),
        Given("http.port", http_port, "--http-port"),
        Given("transport.kind", transport, "--transport"),
        Given("peer.insecure", insecure or None, "--insecure"),
    ]
    overrides = [*configuration.pairs(set_), *(flag for flag in flags if flag.value is not None)]
    ignored: set[str] = set()
    settings = configuration.load(config, overrides=overrides, ignored=ignored)
    if show_config:
        print(json.dumps(msgspec.to_builtins(settings), indent=2))
        return
    set_up_logging(settings.log)
    if names := service_variables(os.environ):
        log.info("not settings, but addresses of Services that Kubernetes tells every pod: %s", ", ".join(names))
    for key in sorted(ignored):
        log.warning("the setting %s has no effect: %s", key, WITHOUT_EFFECT[key])
    process.fill_standard_descriptors()
    refuse(settings)

    def reload() -> None:
        nonlocal settings
        settings = read_again(config, overrides, settings)

    process.run(settings, ready_fd, reload)


def read_again(path: str | None, overrides: list[Given], running: Config) -> Config:
    """Read the configuration once more, as SIGHUP asks for: take over ``log``, and name what else has changed.

    Returns what is in force now. A configuration that is wrong changes nothing.
    """
    try:
        wanted = configuration.load(path, overrides=overrides)
    except ConfigError as error:
        log.error("the configuration stays as it was: %s", error)
        return running
    if wanted.log != running.log:
        set_up_logging(wanted.log)
    now = msgspec.structs.replace(running, log=wanted.log)
    changed = configuration.changed(now, wanted)
    log.info("configuration read again%s", f"; only a restart changes {', '.join(changed)}" if changed else "")
    return now
